//! The same commands to both servers, and what their answers may differ in.

use crate::resp_differential::client::{Client, Words};
use crate::resp_differential::pair::typed;
use crate::resp_differential::reply::Reply;

/// Fields of `CLIENT LIST` whose values are each server's own: the numbers it gives, times, and what its
/// buffers hold. Redis gives a client that was idle a smaller buffer, and lists what does not fit there.
pub const OWN: [&str; 17] = [
    "id",
    "addr",
    "laddr",
    "fd",
    "age",
    "idle",
    "qbuf",
    "qbuf-free",
    "argv-mem",
    "multi-mem",
    "rbs",
    "rbp",
    "obl",
    "oll",
    "omem",
    "tot-mem",
    "events",
];

/// Fields that Redis 7.0 lacks. `tools.rs` compares them with Valkey's.
const NEWER: [&str; 7] =
    ["capa=", "watch=", "lib-name=", "lib-ver=", "tot-net-in=", "tot-net-out=", "tot-cmds="];

/// A text without the values of those fields.
fn without_own(text: &str) -> String {
    let field = |field: &str| match field.split_once('=') {
        Some((name, _)) if OWN.contains(&name) => format!("{name}="),
        _ => field.to_owned(),
    };
    let is_old = |field: &&str| !NEWER.iter().any(|name| field.starts_with(name));
    let line =
        |line: &str| line.split(' ').filter(is_old).map(field).collect::<Vec<String>>().join(" ");
    text.split('\n').map(line).collect::<Vec<String>>().join("\n")
}

/// What an answer says, but for those values.
pub fn plain(answer: &Reply) -> String {
    match answer {
        Reply::Array(Some(items)) => {
            format!("[{}]", items.iter().map(plain).collect::<Vec<String>>().join(", "))
        }
        Reply::Bulk(Some(_)) => format!("\"{}\"", without_own(&answer.text())),
        Reply::Other('=', ..) => format!("=\"{}\"", without_own(&answer.text())),
        other => format!("{other:?}"),
    }
}

/// In both protocols, as one pipeline and one after the other: the protocol, and how many are sent together.
pub fn ways(commands: &[Words]) -> [(&'static str, usize); 4] {
    [("2", commands.len()), ("2", 1), ("3", commands.len()), ("3", 1)]
}

/// Asks both in all these ways. Tells which answers differ.
pub async fn differences(ours: u16, theirs: u16, commands: &[Words]) -> Vec<String> {
    let mut differ = Vec::new();
    for (protocol, together) in ways(commands) {
        let ours = Client::fresh(ours, protocol).await.ask_all(commands, together).await;
        let theirs = Client::fresh(theirs, protocol).await.ask_all(commands, together).await;
        for (command, (ours, theirs)) in commands.iter().zip(ours.iter().zip(&theirs)) {
            if ours != theirs && plain(ours) != plain(theirs) {
                differ.push(format!(
                    "RESP{protocol}, {together} together: {:.200}\n  ours:  {:.1000}\n  Redis: {:.1000}",
                    typed(command),
                    plain(ours),
                    plain(theirs)
                ));
            }
        }
    }
    differ
}
