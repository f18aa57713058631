"""Builds the manual as a site with search, by mdBook, and checks the links of the result.

    python3 scripts/build_site.py DIRECTORY

The site keeps the layout of the repository, so the same links work in both. It also gets the files outside docs/ that a
page links to. The table of docs/README.md gives the table of contents.
"""

import html
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

REPOSITORY = Path(__file__).resolve().parent.parent
INDEX = Path("docs/README.md")
DECISIONS = Path("docs/adr/README.md")
# mdBook makes the first page the site's index.html, whose relative links work only if that page is at the root.
FIRST_PAGES = [Path("README.md"), INDEX]

BOOK = """\
[book]
title = "raftcache"

[build]
build-dir = "html"
create-missing = false
# They rename README.md, but not the links to it.
use-default-preprocessors = false

[output.html]
no-section-label = true
smart-punctuation = false
fold.enable = true
print.enable = false
playground.runnable = false

[output.html.search]
# They would hide the pages that answer a user's question.
chapter."docs/adr".enable = false
"""


def resolve(page: Path, link: str) -> tuple[Path, str] | None:
    """The file and the anchor that a link on the page leads to. None for another site."""
    url = urlsplit(link)
    if url.scheme or url.netloc:
        return None
    file = Path(os.path.normpath(page.parent / unquote(url.path))) if url.path else page
    return file, unquote(url.fragment)


def linked_files(page: Path, markdown: str) -> list[Path]:
    """The existing files that the text links to. The check of the site reports the others."""
    targets = (resolve(page, link) for link in re.findall(r"\]\(([^)\s]+)\)", markdown))
    return [target[0] for target in targets if target and (REPOSITORY / target[0]).is_file()]


def read(page: Path) -> str:
    return (REPOSITORY / page).read_text(encoding="utf-8")


def reachable_files() -> list[Path]:
    files = list(FIRST_PAGES)
    # The list grows during the loop.
    for file in files:
        if file.suffix == ".md":
            files.extend(new for new in dict.fromkeys(linked_files(file, read(file))) if new not in files)
    return files


def entry(page: Path) -> str:
    title = next(line for line in read(page).splitlines() if line.startswith("# "))
    return f"[{title.removeprefix('# ')}]({page})"


def summary(files: list[Path]) -> str:
    """mdBook's table of contents: a part for each row of the index, then the linked pages outside docs/."""
    lines = [entry(page) for page in FIRST_PAGES]
    listed = set(FIRST_PAGES)
    for row in read(INDEX).splitlines():
        pages = linked_files(INDEX, row)
        if not row.startswith("|") or not pages:
            continue
        lines.append(f"\n# {row.split('|')[1].strip()}\n")
        for page in pages:
            children = linked_files(page, read(page)) if page == DECISIONS else []
            children = [child for child in children if child.parent == page.parent]
            lines += [f"- {entry(page)}", *(f"  - {entry(child)}" for child in children)]
            listed.update([page, *children])
    manual = {page.relative_to(REPOSITORY) for page in REPOSITORY.glob("docs/**/*.md")}
    if unlisted := sorted(manual - listed):
        sys.exit(f"{INDEX} does not list {', '.join(map(str, unlisted))}")
    lines.append("\n# Other pages\n")
    lines += [f"- {entry(file)}" for file in files if file.suffix == ".md" and file not in listed]
    return "\n".join(lines) + "\n"


def broken_links(site: Path) -> Iterator[str]:
    texts = {page: page.read_text(encoding="utf-8") for page in sorted(site.rglob("*.html"))}
    anchors = {page: set(re.findall(r'<[^<>]* id="([^"]*)"', text)) for page, text in texts.items()}
    for page, text in texts.items():
        # The rest of a page is mdBook's own.
        content = text.partition("<main>")[2].partition("</main>")[0]
        for link in re.findall(r'<(?:a|img) [^<>]*?(?:href|src)="([^"]*)"', content):
            if not (target := resolve(page, html.unescape(link))):
                continue
            file, anchor = target
            if not file.is_file() or (anchor and anchor not in anchors.get(file, ())):
                yield f"{page.relative_to(site).with_suffix('.md')}: {link} leads nowhere"


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    if not shutil.which("mdbook"):
        sys.exit("mdbook is not installed. conda-forge has it, and so has `cargo install mdbook`.")
    book = Path(sys.argv[1]).resolve()
    source, site = book / "src", book / "html"
    shutil.rmtree(source, ignore_errors=True)
    files = reachable_files()
    for file in files:
        (source / file).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(REPOSITORY / file, source / file)
    (source / "SUMMARY.md").write_text(summary(files), encoding="utf-8")
    (book / "book.toml").write_text(BOOK, encoding="utf-8")
    subprocess.run(["mdbook", "build", book], check=True)
    if broken := list(broken_links(site)):
        sys.exit("\n".join(broken))
    print(f"all links work: open {site / 'index.html'}")


if __name__ == "__main__":
    main()
