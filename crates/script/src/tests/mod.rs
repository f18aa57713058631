//! Scripts against a fake host. Unless a test says otherwise, expected replies are those of Redis 7.0.15.

mod bounds;
mod function_runs;
mod replies;
mod sandbox;

use bytes::Bytes;
use raftcache_core::types::RespValue;
use raftcache_core::types::script::{
    Abort, Halted, Interpreter, Invocation, ScriptHost, ScriptSource,
};

use crate::LuaVm;

const MEMORY_BYTES: usize = 16 << 20;
const REPLY_BYTES: usize = 1 << 20;

/// Answers `echo` with its argument, `canned` with its field, and fails or halts on request.
#[derive(Default)]
struct Host {
    calls: Vec<(Vec<Bytes>, bool)>,
    canned: Option<RespValue>,
    polls: usize,
    /// The poll that halts, counted from 1.
    halt_at: Option<usize>,
}

impl ScriptHost for Host {
    fn call(&mut self, args: &[Bytes], read_only: bool) -> Result<RespValue, Halted> {
        self.calls.push((args.to_vec(), read_only));
        match &args[0][..] {
            b"echo" => Ok(RespValue::Bulk(args[1].clone())),
            b"canned" => Ok(self.canned.clone().unwrap()),
            b"halt" => Err(Halted),
            b"panic" => panic!("a bug of the host"),
            _ => Ok(RespValue::error("WRONGTYPE no")),
        }
    }

    fn check_rights(&self, args: &[Bytes]) -> RespValue {
        RespValue::Integer((args[0] == "get").into())
    }

    fn poll(&mut self) -> Result<(), Halted> {
        self.polls += 1;
        if Some(self.polls) == self.halt_at { Err(Halted) } else { Ok(()) }
    }
}

fn source(text: &str) -> ScriptSource {
    ScriptSource::new(Bytes::copy_from_slice(text.as_bytes()))
}

fn invocation(source: &ScriptSource) -> Invocation<'_> {
    Invocation {
        source,
        function: None,
        keys: &[],
        args: &[],
        read_only: false,
        memory_bytes_max: MEMORY_BYTES,
        reply_bytes_max: REPLY_BYTES,
    }
}

fn run(vm: &mut LuaVm, text: &str) -> Result<RespValue, Abort> {
    vm.run(invocation(&source(text)), &mut Host::default())
}

/// A reply in one line.
fn render(reply: &RespValue) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let list = |items: &[RespValue]| items.iter().map(render).collect::<Vec<_>>().join(" ");
    match reply {
        RespValue::Bulk(bytes) => format!("'{}'", text(bytes)),
        RespValue::Status(bytes) => format!("+{}", text(bytes)),
        RespValue::Error(error) => format!("-{error}"),
        RespValue::Integer(number) => number.to_string(),
        RespValue::Array(items) => format!("[{}]", list(items)),
        other => format!("{other:?}"),
    }
}

/// Runs lines of `script => reply` in one interpreter. In a reply, `@N` is the suffix of an error in line N.
/// In a script, `¶` is a line break.
fn expect(cases: &str) {
    let mut vm = LuaVm::new();
    let mut wrong = Vec::new();
    for case in cases.lines().map(str::trim).filter(|case| !case.is_empty()) {
        let (text, expected) = case.split_once(" => ").unwrap();
        let text = text.replace('¶', "\n");
        let sha = source(&text).sha;
        let expected = match expected.rsplit_once(" @") {
            Some((error, line)) => format!("{error} script: {sha}, on @user_script:{line}."),
            None => expected.to_owned(),
        };
        let got = run(&mut vm, &text).map(|reply| render(&reply));
        if got.as_ref() != Ok(&expected) {
            wrong.push(format!("{case}\n  got {got:?}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
