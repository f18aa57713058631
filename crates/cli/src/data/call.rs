//! `raftcache call`: runs any Redis data command, and prints its reply as `redis-cli` does.

use std::ffi::OsString;
use std::io::{IsTerminal as _, Write as _, stderr, stdout};
use std::process::ExitCode;

use raftcache_client::CallReply;
use serde_json::json;

use crate::block_on;
use crate::connection::target::{Target, TargetArgs};
use crate::data::keys::connect;
use crate::exit::{Error, after_output};

/// The flags of `raftcache call`. After the command's name they would be sent as arguments.
#[rustfmt::skip]
const FLAGS: [&str; 12] = [
    "--addr", "--timeout-ms", "--json", "--help", "--tls", "--cacert", "--cert", "--key", "--tls-server-name", "--user",
    "--password", "--password-file",
];

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    target: TargetArgs,
    /// The command and its arguments, for example SETBIT k 7 1. Flags stand before it
    #[arg(value_name = "COMMAND", allow_hyphen_values = true, required_unless_present = "escaped")]
    command: Vec<OsString>,
    /// The same, for a command with an argument that is also a flag, such as --json
    #[arg(value_name = "COMMAND", last = true)]
    escaped: Vec<OsString>,
}

pub fn run(args: Args) -> anyhow::Result<ExitCode> {
    // `call DEL k --addr other:8080` must not delete three keys in the default cluster.
    let mut names = args.command.iter().filter_map(|arg| arg.to_str()?.split('=').next());
    if let Some(flag) = names.find(|name| FLAGS.contains(name)) {
        let problem = format!(
            "put {flag} before the command; to send it as an argument, put -- before the command"
        );
        return Err(Error::Usage(problem).into());
    }
    let command = args.command.into_iter().chain(args.escaped);
    let command: Vec<Vec<u8>> = command.map(OsString::into_encoded_bytes).collect();
    let target = Target::try_from(args.target)?;
    block_on(async {
        let reply = connect(&target).await?.call(&command).await?;
        let written = match &reply {
            reply if target.json => writeln!(stdout(), "{}", json!({ "reply": to_json(reply) })),
            CallReply::Error(_) => writeln!(stderr(), "{}", formatted(&reply, 0)),
            reply if stdout().is_terminal() => writeln!(stdout(), "{}", formatted(reply, 0)),
            reply => stdout().write_all(&[raw(reply), vec![b'\n']].concat()),
        };
        after_output(written.map_err(anyhow::Error::from), !matches!(reply, CallReply::Error(_)))
    })
}

/// The reply for a terminal: with its types, and without control characters. Lines after the first are indented.
fn formatted(reply: &CallReply, indent: usize) -> String {
    let printable = |text: &str| text.replace(|c: char| c.is_control() && c != '\n', " ");
    let list = |items: &[CallReply], mark: char, name: &str| {
        numbered(items, (mark, name), indent, formatted)
    };
    match reply {
        CallReply::Status(text) | CallReply::Verbatim { text, .. } => printable(text),
        CallReply::Error(text) => format!("(error) {}", printable(text)),
        CallReply::Integer(number) => format!("(integer) {number}"),
        CallReply::Value(bytes) => {
            format!("\"{}\"", bytes.escape_ascii().to_string().replace("\\'", "'"))
        }
        CallReply::Null => "(nil)".to_owned(),
        CallReply::Double(number) => format!("(double) {number}"),
        CallReply::BigNumber(digits) => format!("(big number) {}", printable(digits)),
        CallReply::Bool(truth) => format!("({truth})"),
        CallReply::Array(items) | CallReply::Push(items) => list(items, ')', "array"),
        CallReply::Set(items) => list(items, '~', "set"),
        CallReply::Map(pairs) => numbered(pairs, ('#', "hash"), indent, |(key, value), indent| {
            format!("{} => {}", formatted(key, indent), formatted(value, indent))
        }),
    }
}

/// One item a line, after its number and `mark`.
fn numbered<T>(
    items: &[T],
    (mark, name): (char, &str),
    indent: usize,
    render: impl Fn(&T, usize) -> String,
) -> String {
    if items.is_empty() {
        return format!("(empty {name})");
    }
    let width = items.len().to_string().len();
    let line = |(at, item): (usize, &T)| {
        format!("{:>width$}{mark} {}", at + 1, render(item, indent + width + 2))
    };
    let lines: Vec<String> = items.iter().enumerate().map(line).collect();
    lines.join(&format!("\n{}", " ".repeat(indent)))
}

/// The reply for a pipe: strings unchanged, one element a line.
fn raw(reply: &CallReply) -> Vec<u8> {
    match reply {
        CallReply::Status(text)
        | CallReply::Error(text)
        | CallReply::BigNumber(text)
        | CallReply::Verbatim { text, .. } => text.clone().into_bytes(),
        CallReply::Integer(number) => number.to_string().into_bytes(),
        CallReply::Value(bytes) => bytes.to_vec(),
        CallReply::Null => Vec::new(),
        CallReply::Double(number) => number.to_string().into_bytes(),
        CallReply::Bool(truth) => format!("({truth})").into_bytes(),
        CallReply::Array(items) | CallReply::Set(items) | CallReply::Push(items) => {
            items.iter().map(raw).collect::<Vec<_>>().join(&b'\n')
        }
        CallReply::Map(pairs) => {
            let lines = pairs.iter().map(|(key, value)| [raw(key), raw(value)].join(&b' '));
            lines.collect::<Vec<_>>().join(&b'\n')
        }
    }
}

/// The reply in the JSON of `POST /call`. A value that is not UTF-8 becomes `value_bytes`, as in `raftcache get`.
fn to_json(reply: &CallReply) -> serde_json::Value {
    let list = |items: &[CallReply]| items.iter().map(to_json).collect::<Vec<_>>();
    match reply {
        CallReply::Status(text) => json!({ "status": text }),
        CallReply::Error(text) => json!({ "error": text }),
        CallReply::Integer(number) => json!({ "integer": number }),
        CallReply::Value(bytes) => match std::str::from_utf8(bytes) {
            Ok(text) => json!({ "value": text }),
            Err(_) => json!({ "value_bytes": bytes.to_vec() }),
        },
        CallReply::Null => json!({ "null": true }),
        CallReply::Double(number) if number.is_finite() => json!({ "double": number }),
        CallReply::Double(number) => json!({ "double": number.to_string().to_lowercase() }),
        CallReply::BigNumber(digits) => json!({ "big_number": digits }),
        CallReply::Bool(truth) => json!({ "boolean": truth }),
        CallReply::Array(items) => json!({ "array": list(items) }),
        CallReply::Set(items) => json!({ "set": list(items) }),
        CallReply::Push(items) => json!({ "push": list(items) }),
        CallReply::Map(pairs) => {
            let pairs: Vec<_> =
                pairs.iter().map(|(key, value)| [to_json(key), to_json(value)]).collect();
            json!({ "map": pairs })
        }
        CallReply::Verbatim { format, text } => {
            json!({ "verbatim": { "format": format, "text": text } })
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn a_nested_reply_is_printed_as_redis_cli_prints_it() {
        let value = CallReply::Value(Bytes::from_static(b"it's\n\xff"));
        let inner = CallReply::Array(vec![CallReply::Integer(1), CallReply::Null]);
        let map = CallReply::Map(vec![(CallReply::Status("a".to_owned()), CallReply::Bool(true))]);
        let reply = CallReply::Array(vec![value, inner, map, CallReply::Array(Vec::new())]);
        let lines = [
            r#"1) "it's\n\xff""#,
            "2) 1) (integer) 1",
            "   2) (nil)",
            "3) 1# a => (true)",
            "4) (empty array)",
        ];
        assert_eq!(formatted(&reply, 0), lines.join("\n"));
        assert_eq!(raw(&reply), b"it's\n\xff\n1\n\na (true)\n");
    }
}
