//! The public items of the client crate, read from its source as rustfmt lays it out: `syn` would be built once more
//! for this alone. The generated part of `pb` follows from the gRPC lines.

use raftcache_tidy::source::{Source, sources};

use super::{Lines, lines};

/// A declaration, and those between its braces.
struct Item {
    attributes: String,
    /// Up to the body, on one line.
    head: String,
    children: Vec<Item>,
}

pub fn items() -> Lines {
    let is_public = |path: &str| {
        (path.starts_with("client/src/") && !path.starts_with("client/src/shared/"))
            || path == "crates/common/src/outcome.rs"
    };
    of(&sources().into_iter().filter(|source| is_public(&source.path)).collect::<Vec<_>>())
}

fn of(sources: &[Source]) -> Lines {
    let parsed = |source: &Source| {
        parse(&source.code_lines().flat_map(|(_, line)| [line, "\n"]).collect::<String>(), false)
    };
    let root = sources.iter().find(|it| it.path == "client/src/lib.rs").expect("lib.rs");
    let mut out = Lines::new();
    // Pairs of the declared name and the exported one.
    let mut exports = Vec::new();
    let mut modules = Vec::new();
    for item in parsed(root) {
        if let Some(paths) = item.head.strip_prefix("pub use ") {
            assert!(!paths.contains('*'), "name the exports of {paths}");
            for path in paths.split(',') {
                let name = path.rsplit([':', '{']).next().unwrap_or(path).trim_matches([' ', '}']);
                let (declared, exported) = name.split_once(" as ").unwrap_or((name, name));
                exports.push((declared.to_owned(), exported.to_owned()));
            }
        } else if let Some(name) = item.head.strip_prefix("pub mod ") {
            out.insert(format!("client {name} = mod"));
            modules.push(name.to_owned());
        } else if let Some(name) = public_name(&item.head) {
            exports.push((name.to_owned(), name.to_owned()));
        }
    }
    for source in sources {
        let module = modules.iter().find(|it| source.path == format!("client/src/{it}.rs"));
        for item in parsed(source) {
            let name = public_name(&item.head).or_else(|| implemented(&item.head).map(|it| it.1));
            let Some(name) = name else { continue };
            let exported = exports.iter().filter(|it| it.0 == name).map(|it| it.1.clone());
            for path in exported.chain(module.map(|module| format!("{module}::{name}"))) {
                describe(&format!("client {path}"), &item, &mut out);
            }
        }
    }
    for (_, name) in exports {
        let start = format!("client {name} = ");
        assert!(out.iter().any(|line| line.starts_with(&start)), "{name} is declared elsewhere");
    }
    out
}

fn first_name(text: &str) -> &str {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or(text)
}

fn public_name(head: &str) -> Option<&str> {
    let keywords = ["async", "const", "enum", "fn", "mod", "static", "struct", "trait", "type"];
    let mut words = head.strip_prefix("pub ")?.split(' ');
    words.find(|word| !keywords.contains(word)).map(first_name)
}

/// The trait, if any, and the type of an `impl`.
fn implemented(head: &str) -> Option<(Option<&str>, &str)> {
    let rest = head
        .strip_prefix("impl ")
        .or(head.strip_prefix("impl<").and_then(|it| Some(it.split_once("> ")?.1)))?;
    Some(match rest.split_once(" for ") {
        Some((name, target)) => (Some(name), first_name(target)),
        None => (None, first_name(rest)),
    })
}

fn describe(path: &str, item: &Item, out: &mut Lines) {
    let implements = |name: &str| {
        let plain = if name.contains('<') { name } else { name.rsplit(':').next().unwrap_or(name) };
        format!("{path} implements {plain}")
    };
    let implemented = implemented(&item.head);
    match implemented {
        Some((Some(name), _)) => out.extend([implements(name)]),
        Some((None, _)) => {}
        None => {
            let closed =
                if item.attributes.contains("non_exhaustive") { "non_exhaustive " } else { "" };
            out.insert(format!("{path} = {closed}{}", signature(&item.head)));
        }
    }
    for derived in item.attributes.split("derive(").skip(1).filter_map(|it| it.split_once(')')) {
        out.extend(derived.0.split(',').map(str::trim).filter(|it| !it.is_empty()).map(implements));
    }
    let is_all_public = item.head.starts_with("pub enum ") || item.head.starts_with("pub trait ");
    for child in &item.children {
        let head = if is_all_public { format!("pub {}", child.head) } else { child.head.clone() };
        if let Some(name) = public_name(&head) {
            // A field and a method may have the same name.
            let separator = if item.head.starts_with("pub struct ") { "." } else { "::" };
            out.insert(format!("{path}{separator}{name} = {}", signature(&head)));
        }
    }
}

/// Without what callers do not see: the value of a constant, and the names of parameters.
fn signature(head: &str) -> String {
    let head = head.trim_start_matches("pub ");
    if !head.contains("fn ") {
        let is_constant = head.starts_with("const ") || head.starts_with("static ");
        return head.split_once(" =").filter(|_| is_constant).map_or(head, |it| it.0).to_owned();
    }
    let head = head.replace("(mut ", "(").replace(", mut ", ", ");
    let (parameters, bounds) = head.split_at(head.find(" where ").unwrap_or(head.len()));
    let without_name = |part: &str| {
        let before = part
            .strip_suffix(": ")?
            .trim_end_matches(|c: char| c.is_lowercase() || c.is_numeric() || c == '_');
        (before.ends_with('(') || before.ends_with(", ")).then(|| before.to_owned())
    };
    let parts = parameters.split_inclusive(": ");
    parts.map(|part| without_name(part).unwrap_or_else(|| part.to_owned())).collect::<String>()
        + bounds
}

/// Splits code without comments into its declarations, and leaves out hidden ones. `is_list`: commas separate them.
fn parse(code: &str, is_list: bool) -> Vec<Item> {
    let mut items = Vec::new();
    let mut rest = code.trim_start();
    while !rest.is_empty() {
        let mut attributes = String::new();
        while rest.starts_with('#') {
            let open = rest.find('[').expect("an attribute") + 1;
            let end = open + outside_brackets(&rest[open..], &[']'], false) + 1;
            attributes.push_str(&rest[..end]);
            rest = rest[end..].trim_start();
        }
        let has_no_body = ["pub use ", "use "].iter().any(|start| rest.starts_with(start));
        let ends: &[char] = if is_list {
            &[',']
        } else if has_no_body {
            &[';']
        } else {
            &[';', '{']
        };
        let mut end = outside_brackets(rest, ends, is_list);
        let head = one_line(&rest[..end]);
        let mut children = Vec::new();
        if rest[end..].starts_with('{') {
            let body = &rest[end + 1..];
            let body = &body[..outside_brackets(body, &['}'], false)];
            let is_list = head.starts_with("pub struct ") || head.starts_with("pub enum ");
            if is_list || head.starts_with("impl") || head.starts_with("pub trait ") {
                children = parse(body, is_list);
            }
            end += body.len() + 1;
        }
        rest = rest.get(end + 1..).unwrap_or_default().trim_start();
        if !attributes.contains("doc(hidden)") && !attributes.contains("cfg(test)") {
            items.push(Item { attributes, head, children });
        }
    }
    items
}

/// The offset of the first of `ends` outside brackets, or the length. `in_types`: `<` and `>` are brackets too.
fn outside_brackets(code: &str, ends: &[char], in_types: bool) -> usize {
    let mut depth = 0;
    for (at, c) in code.char_indices() {
        match c {
            _ if depth == 0 && ends.contains(&c) => return at,
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            '<' if in_types => depth += 1,
            '>' if in_types && !code[..at].ends_with('-') => depth -= 1,
            _ => {}
        }
    }
    code.len()
}

/// The same text however rustfmt broke it into lines.
fn one_line(code: &str) -> String {
    let line = code.split_whitespace().collect::<Vec<_>>().join(" ");
    let breaks = [("( ", "("), ("< ", "<"), (", )", ")"), (", >", ">"), (", }", " }")];
    breaks
        .iter()
        .fold(line, |line, (from, to)| line.replace(from, to))
        .trim_end_matches(',')
        .to_owned()
}

#[test]
fn only_exported_items_are_collected_with_their_signatures() {
    let root = "mod a;\npub use a::{\n    A, B as C,\n};\n#[doc(hidden)]\npub use a::Hidden;";
    let code = "
        #[derive(Clone, x::Error)]
        pub struct A { pub map: Map<u8, u8>, secret: u8, pub(crate) inner: u8 }
        pub enum B { #[default] One, Two { a: u8, b: u8, }, }
        pub struct Hidden;
        impl From<&str> for A { fn from(text: &str) -> A { A { } } }
        impl A {
            #[deprecated(note = \"}\")]
            pub async fn get<K: Key>(
                mut self,
                key: K,
                more: &mut [u8; 2],
            ) -> Result<u8, Error> { if a < b { } }
            pub(super) fn private() {}
        }";
    let found = of(&[Source::new("client/src/lib.rs", root), Source::new("client/src/a.rs", code)]);
    let expected = lines(&[
        "client A = struct A",
        "client A implements Clone",
        "client A implements Error",
        "client A implements From<&str>",
        "client A.map = map: Map<u8, u8>",
        "client A::get = async fn get<K: Key>(self, K, &mut [u8; 2]) -> Result<u8, Error>",
        "client C = enum B",
        "client C::One = One",
        "client C::Two = Two { a: u8, b: u8 }",
    ]);
    assert_eq!(found, expected);
}
