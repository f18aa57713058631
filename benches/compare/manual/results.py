"""The value of every turn of one run, in a file that is saved after each row."""

import json
import re
from dataclasses import asdict, dataclass, field
from pathlib import Path

# The values of the turns, by column.
Row = dict[str, list[float]]


@dataclass
class Part:
    rows: dict[str, Row] = field(default_factory=dict)
    is_complete: bool = False
    seconds: int = 0
    # Also those of attempts that were repeated with success.
    failures: list[str] = field(default_factory=list)


@dataclass
class Results:
    # The binary's digest, the machine, the versions and the sizes. All rows share them.
    conditions: dict[str, str] = field(default_factory=dict)
    build_name: str = "release build"
    parts: dict[str, Part] = field(default_factory=dict)

    @classmethod
    def load(cls, path: Path) -> "Results":
        if not path.exists():
            return cls()
        stored = json.loads(path.read_text())
        parts = {name: Part(**part) for name, part in stored.pop("parts").items()}
        return cls(parts=parts, **stored)

    def save(self, path: Path) -> None:
        text = json.dumps(asdict(self), indent=1)
        # One line for each list of numbers.
        text = re.sub(r"\[\n[-\d\s.,]+\]", lambda found: json.dumps(json.loads(found[0])), text)
        temporary = path.with_suffix(".tmp")
        temporary.write_text(text + "\n")
        temporary.replace(path)

    def part(self, name: str) -> Part:
        return self.parts.get(name, Part())
