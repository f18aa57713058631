//! From a script's text to bytecode: the shebang line, then Luau's compiler.

use mlua::chunk::Compiler;
use raftcache_core::types::RespValue;
use raftcache_core::types::script::ScriptSource;

use crate::convert::error_line;
use crate::dialect::to_luau;

/// Longest script. [`STACK_BYTES`] depends on it.
pub const SOURCE_BYTES_MAX: usize = 1 << 20;

/// The stack of a thread that runs or checks scripts.
///
/// Luau's compiler recurses over the syntax tree. The parser bounds nesting and the length of a chain of
/// operators, but not their product, so two bytes of text can cost a level.
/// The deepest tree takes 157 MiB in the dev profile on x86-64; the rest is for other compilers and processors.
/// Ordinary scripts touch a few pages.
pub const STACK_BYTES: usize = 384 << 20;

/// A longer text is compiled on a thread of its own. A thread keeps the pages of its stack until it ends, and each shard
/// has a thread for its scripts.
const IN_PLACE_BYTES_MAX: usize = 4 << 10;

/// Longest part of a script that an error repeats.
const QUOTE_BYTES_MAX: usize = 512;

/// Stands before the script, on its first line. Luau obeys `--!optimize` only before the first token.
const FIRST_TOKENS: &[u8] = b"do end ";

/// What a script declares about its writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Writes {
    /// No shebang: the command decides.
    Undeclared,
    /// A shebang without `no-writes`.
    Allowed,
    Forbidden,
}

pub(crate) struct Compiled {
    pub(crate) bytecode: Vec<u8>,
    pub(crate) writes: Writes,
}

/// Checks a script without running it. The thread needs [`STACK_BYTES`].
///
/// # Errors
/// The reply that `EVAL` gives for a bad shebang line or bad syntax.
pub fn check(source: &ScriptSource) -> Result<(), RespValue> {
    compile(&source.text).map(drop)
}

pub(crate) fn compile(text: &[u8]) -> Result<Compiled, RespValue> {
    check_size("script", text)?;
    let (writes, body) = split_shebang(text)?;
    let bytecode = bytecode_of(body, "Error compiling script (new function): user_script:")?;
    Ok(Compiled { bytecode, writes })
}

pub(crate) fn check_size(what: &str, text: &[u8]) -> Result<(), RespValue> {
    match text.len() {
        ..=SOURCE_BYTES_MAX => Ok(()),
        bytes => Err(RespValue::error(format!(
            "ERR the {what} has {bytes} bytes, the limit is {SOURCE_BYTES_MAX}"
        ))),
    }
}

/// `body` has passed `check_size`. The reply for bad syntax begins with `error_prefix`.
pub(crate) fn bytecode_of(body: &[u8], error_prefix: &str) -> Result<Vec<u8>, RespValue> {
    if body.len() <= IN_PLACE_BYTES_MAX {
        return compile_in_place(body, error_prefix);
    }
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("script-compiler".to_owned());
        let work = || compile_in_place(body, error_prefix);
        match thread.stack_size(STACK_BYTES).spawn_scoped(scope, work) {
            Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            // Without a thread, the pages only stay longer.
            Err(_) => work(),
        }
    })
}

fn compile_in_place(body: &[u8], error_prefix: &str) -> Result<Vec<u8>, RespValue> {
    // Level 0 folds no constants, which can take gigabytes for strings. It also calls each builtin through its
    // global, so no call bypasses our replacement or the interrupt.
    let compiler = Compiler::new().set_optimization_level(0).set_debug_level(1);
    match compiler.compile([FIRST_TOKENS, &to_luau(body)[..]].concat()) {
        Ok(bytecode) => Ok(bytecode),
        Err(error) => {
            let message = match error {
                mlua::Error::SyntaxError { message, .. } => message,
                other => other.to_string(),
            };
            Err(quoting(error_prefix, message.as_bytes()))
        }
    }
}

pub(crate) fn quoting(message: &str, quote: &[u8]) -> RespValue {
    let quote = error_line(&quote[..quote.len().min(QUOTE_BYTES_MAX)]);
    RespValue::error(format!("ERR {message}{quote}"))
}

/// Whether a script's shebang has the flag `no-writes`.
pub fn declares_no_writes(text: &[u8]) -> bool {
    matches!(split_shebang(text), Ok((Writes::Forbidden, _)))
}

/// The body keeps the shebang's line break, so line numbers are those of the text.
fn split_shebang(text: &[u8]) -> Result<(Writes, &[u8]), RespValue> {
    if !text.starts_with(b"#!") {
        return Ok((Writes::Undeclared, text));
    }
    let end = memchr::memchr(b'\n', text)
        .ok_or_else(|| RespValue::error("ERR Invalid script shebang"))?;
    let (line, body) = text.split_at(end);
    let words = split_words(line)
        .ok_or_else(|| RespValue::error("ERR Invalid engine in script shebang"))?;
    let (engine, options) = words.split_first().expect("the line starts with `#!`");
    if engine != b"#!lua" {
        return Err(quoting("Unexpected engine in script shebang: ", engine));
    }
    let mut writes = Writes::Allowed;
    for option in options {
        let flags = option
            .strip_prefix(b"flags=")
            .ok_or_else(|| quoting("Unknown lua shebang option: ", option))?;
        if flags.is_empty() {
            continue;
        }
        for flag in flags.split(|&byte| byte == b',') {
            match flag {
                b"no-writes" => writes = Writes::Forbidden,
                b"allow-oom" | b"allow-stale" | b"no-cluster" | b"allow-cross-slot-keys" => {}
                _ => return Err(quoting("Unexpected flag in script shebang: ", flag)),
            }
        }
    }
    Ok((writes, body))
}

/// Splits at white space. A word may end with a quoted part; `None` if a quote is open or text follows it.
pub(crate) fn split_words(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut words = Vec::new();
    let mut rest = line.trim_ascii();
    while !rest.is_empty() {
        let end = rest.iter().position(|byte| byte.is_ascii_whitespace() || b"\"'".contains(byte));
        let (bare, after) = rest.split_at(end.unwrap_or(rest.len()));
        let mut word = bare.to_vec();
        rest = after;
        if let [quote @ (b'"' | b'\''), quoted @ ..] = after {
            let end = memchr::memchr(*quote, quoted)?;
            word.extend_from_slice(&quoted[..end]);
            rest = &quoted[end + 1..];
            if rest.first().is_some_and(|byte| !byte.is_ascii_whitespace()) {
                return None;
            }
        }
        words.push(word);
        rest = rest.trim_ascii_start();
    }
    Some(words)
}
