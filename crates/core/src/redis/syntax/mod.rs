//! The arguments of each command, for `COMMAND DOCS` and `HELP`. The reply format is Redis's:
//! <https://redis.io/docs/latest/develop/reference/command-arguments/>.
//!
//! In a syntax line, a word in lower case is a value, and any other word is a keyword. `[a]` is optional, `(a b)` is a
//! group, `a | b` is a choice, and `a...` repeats.

mod lines;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use self::lines::{LINES, VALUE_TYPES};
use super::command_table;
use super::row::Row;
use crate::types::RespValue;

const KEYWORD: &str = "pure-token";
const CHOICE: &str = "oneof";
const GROUP: &str = "block";

#[derive(Default)]
struct SyntaxNode {
    name: &'static str,
    /// Its type in `COMMAND DOCS`.
    kind: &'static str,
    /// The keyword that it is, or that precedes it.
    keyword: Option<&'static str>,
    is_optional: bool,
    repeats: bool,
    repeats_keyword: bool,
    children: Vec<SyntaxNode>,
}

/// Empty for a command without arguments.
fn line_of(row: &Row) -> &'static str {
    static BY_NAME: LazyLock<BTreeMap<&str, &str>> = LazyLock::new(|| {
        LINES
            .iter()
            .flat_map(|&(names, line)| names.split(' ').map(move |name| (name, line)))
            .collect()
    });
    BY_NAME.get(row.name).copied().unwrap_or_default()
}

/// The field `arguments` of `COMMAND DOCS`; empty for a command without any.
pub fn argument_docs(row: &Row) -> Vec<RespValue> {
    let mut keys = 0;
    sequence(&mut line_of(row)).iter().map(|node| node.docs(row, &mut keys)).collect()
}

/// The reply of a `HELP` subcommand: the syntax and summary of each subcommand of its container.
pub fn help(row: &Row) -> RespValue {
    let container = row.name.split('|').next().unwrap_or_default();
    help_of(container, command_table::find(container.as_bytes()).map_or(&[], |row| row.subcommands))
}

/// The reply to `HELP` of a container with these subcommands.
pub fn help_of(container: &str, subcommands: &[Row]) -> RespValue {
    let mut lines = vec![
        container.to_uppercase() + " <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    ];
    for sub in subcommands {
        let name = sub.name[container.len() + 1..].to_uppercase();
        lines.push(format!("{name} {}", line_of(sub)).trim_end().to_owned());
        lines.push(format!("    {}.", sub.summary.trim_end_matches('.')));
    }
    RespValue::Array(lines.into_iter().map(|line| RespValue::Status(line.into())).collect())
}

/// Consumes `symbol` if it comes next.
fn skip(rest: &mut &'static str, symbol: &str) -> bool {
    *rest = rest.trim_start();
    rest.strip_prefix(symbol).map(|after| *rest = after).is_some()
}

fn sequence(rest: &mut &'static str) -> Vec<SyntaxNode> {
    let mut nodes: Vec<SyntaxNode> = Vec::new();
    while let Some(mut node) = item(rest) {
        if node.keyword.is_none() && !node.is_optional {
            let before = nodes.pop_if(|last| last.kind == KEYWORD && !last.is_optional);
            node.keyword = before.and_then(|before| before.keyword);
        }
        nodes.push(node);
    }
    nodes
}

fn item(rest: &mut &'static str) -> Option<SyntaxNode> {
    let mut node = if skip(rest, "[") {
        SyntaxNode { is_optional: true, ..choice(rest, "]") }
    } else if skip(rest, "(") {
        choice(rest, ")")
    } else {
        let (word, after) =
            rest.split_at(rest.find([' ', '|', ']', ')', '.']).unwrap_or(rest.len()));
        *rest = after;
        (!word.is_empty()).then(|| SyntaxNode::of_word(word))?
    };
    if skip(rest, "...") {
        (node.repeats, node.repeats_keyword) = (true, node.keyword.is_some());
    }
    Some(node)
}

fn choice(rest: &mut &'static str, end: &str) -> SyntaxNode {
    let mut options = Vec::new();
    while options.is_empty() || skip(rest, "|") {
        options.push(SyntaxNode::joined(GROUP, sequence(rest)));
    }
    assert!(skip(rest, end), "{end} is missing before '{rest}'");
    SyntaxNode::joined(CHOICE, options)
}

impl SyntaxNode {
    fn of_word(name: &'static str) -> Self {
        if !name.starts_with(char::is_lowercase) {
            return SyntaxNode { name, kind: KEYWORD, keyword: Some(name), ..Self::default() };
        }
        let typed = VALUE_TYPES.iter().find(|(names, _)| names.split(' ').any(|it| it == name));
        SyntaxNode { name, kind: typed.map_or("string", |(_, kind)| kind), ..Self::default() }
    }

    fn joined(kind: &'static str, mut children: Vec<SyntaxNode>) -> Self {
        if children.len() == 1 {
            return children.remove(0);
        }
        let name = children[0].keyword.unwrap_or(children[0].name);
        SyntaxNode { name, kind, children, ..Self::default() }
    }

    /// `keys` counts the keys before this node.
    fn docs(&self, row: &Row, keys: &mut usize) -> RespValue {
        let mut fields = vec![
            ("name", RespValue::text(self.name.to_lowercase())),
            ("type", RespValue::text(self.kind)),
        ];
        if self.kind == "key" {
            let specification = (*keys).min(row.access.len().saturating_sub(1));
            fields.push(("key_spec_index", RespValue::Integer(specification as i64)));
            *keys += 1;
        }
        fields.extend(self.keyword.map(|keyword| ("token", RespValue::text(keyword))));
        if self.is_optional || self.repeats {
            let flags = [
                self.is_optional.then_some("optional"),
                self.repeats.then_some("multiple"),
                self.repeats_keyword.then_some("multiple_token"),
            ];
            let flags = flags.into_iter().flatten().map(RespValue::Simple);
            fields.push(("flags", RespValue::Set(flags.collect())));
        }
        if !self.children.is_empty() {
            let children = self.children.iter().map(|child| child.docs(row, keys));
            fields.push(("arguments", RespValue::Array(children.collect())));
        }
        RespValue::Map(
            fields.into_iter().map(|(name, value)| (RespValue::text(name), value)).collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redis::command_table::{commands, subcommands};

    fn fewest_words(node: &SyntaxNode) -> usize {
        let children = node.children.iter().map(fewest_words);
        let own = match node.kind {
            _ if node.is_optional => return 0,
            KEYWORD => 0,
            CHOICE => children.min().unwrap(),
            GROUP => children.sum(),
            _ => 1,
        };
        own + usize::from(node.keyword.is_some())
    }

    #[test]
    fn every_row_has_a_line_that_fits_its_arity() {
        let rows = Vec::from_iter(commands().iter().copied().chain(subcommands()));
        let mut wrong = Vec::new();
        for row in rows.iter().filter(|row| row.subcommands.is_empty()) {
            let mut rest = line_of(row);
            let nodes = sequence(&mut rest);
            let words = row.name.split('|').count() + nodes.iter().map(fewest_words).sum::<usize>();
            let fits = words == row.arity.unsigned_abs() as usize
                && (row.arity < 0) == (line_of(row).contains(['[', '.']));
            // Redis states a looser arity for these.
            if !rest.is_empty() || !(fits || ["debug", "quit"].contains(&row.name)) {
                wrong.push(row.name);
            }
        }
        let named = LINES.iter().flat_map(|(names, _)| names.split(' '));
        wrong.extend(named.filter(|name| rows.iter().all(|row| row.name != *name)));
        assert!(wrong.is_empty(), "correct these in syntax/lines.rs: {wrong:?}");
    }

    #[test]
    fn a_keyword_repeats_only_inside_the_repeated_part() {
        let nodes = sequence(&mut "[GET pattern]... [WEIGHTS weight...] [NX] key");
        let found = nodes.iter().map(|it| (it.keyword, it.kind, it.repeats, it.repeats_keyword));
        let expected = [
            (Some("GET"), "pattern", true, true),
            (Some("WEIGHTS"), "double", true, false),
            (Some("NX"), KEYWORD, false, false),
            (None, "key", false, false),
        ];
        assert_eq!(Vec::from_iter(found), expected);
    }
}
