//! Commands with the replies that Redis's documentation and the source of its modules give.
//!
//! A line is `COMMAND => REPLY`, or `COMMAND => RESP2 | RESP3`. An empty line removes all keys. `\xNN` is a byte, and
//! `...` matches any text. raftcache must give every reply. The arrow says what Kvrocks does, which is checked too:
//!
//! | arrow | Kvrocks |
//! | --- | --- |
//! | `=>` | agrees |
//! | `2>` | agrees only in RESP2 |
//! | `!>` | differs, at least in RESP2 |
//! | `~>` | is not asked |

use crate::resp_differential::client::{Client, words};
use crate::resp_differential::families::case_words;
use crate::resp_differential::reply::Reply;

/// The server that runs the cases.
#[derive(Clone, Copy, Debug)]
pub enum Subject {
    Ours,
    Kvrocks,
}

/// A null of the other protocol is not rendered as `nil`.
fn render(reply: &Reply, protocol: &str) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).replace('\n', "\\x0a");
    let list = |items: &[Reply]| {
        Vec::from_iter(items.iter().map(|item| render(item, protocol))).join(", ")
    };
    match reply {
        Reply::Bulk(None) | Reply::Array(None) if protocol == "2" => "nil".to_owned(),
        Reply::Other('_', ..) if protocol == "3" => "nil".to_owned(),
        Reply::Error(message) => format!("-{}", text(message)),
        Reply::Bulk(Some(bytes)) => format!("`{}`", text(bytes)),
        Reply::Array(Some(items)) => format!("[{}]", list(items)),
        Reply::Other(kind, line, items) if items.is_empty() => format!("{kind}{}", text(line)),
        Reply::Other(kind, _, items) => format!("{kind}[{}]", list(items)),
        other => format!("{other:?}"),
    }
}

fn fits(pattern: &str, text: &str) -> bool {
    let Some((head, tail)) = pattern.split_once("...") else { return pattern == text };
    text.strip_prefix(head).is_some_and(|rest| {
        (0..=rest.len()).filter_map(|at| rest.get(at..)).any(|end| fits(tail, end))
    })
}

/// Returns each line that the server contradicts.
pub async fn run(cases: &str, port: u16, protocol: &str, subject: Subject) -> Vec<String> {
    let mut client = Client::fresh(port, protocol).await;
    let mut differ = Vec::new();
    for line in cases.lines().filter(|line| !line.starts_with('#')) {
        if line.is_empty() {
            assert_eq!(client.ask(&words("FLUSHALL")).await.error(), None);
            continue;
        }
        let arrow = [" => ", " 2> ", " !> ", " ~> "].into_iter().find(|arrow| line.contains(arrow));
        let arrow = arrow.unwrap_or_else(|| panic!("no arrow in {line}"));
        let (command, replies) = line.split_once(arrow).unwrap();
        let (resp2, resp3) = replies.split_once(" | ").unwrap_or((replies, replies));
        let must_fit = match (subject, arrow.trim(), protocol) {
            (Subject::Ours, ..) | (_, "=>", _) | (_, "2>", "2") => Some(true),
            (_, "~>", _) => continue,
            (_, "!>", "3") => None,
            _ => Some(false),
        };
        let found = render(&client.ask(&case_words(command)).await, protocol);
        let does_fit = fits(if protocol == "2" { resp2 } else { resp3 }, &found);
        if must_fit.is_some_and(|must_fit| must_fit != does_fit) {
            differ.push(format!("{line}\n  {subject:?}, RESP{protocol}: {found}"));
        }
    }
    differ
}
