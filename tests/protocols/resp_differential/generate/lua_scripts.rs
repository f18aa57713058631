//! Random Lua scripts, among the commands that load and run them and the bit commands.
//!
//! Scripts avoid the differences that `docs/reference/scripts.md` names: a table has at most one key that is no index,
//! a double has a short exact form, `..` joins no long number, and no command covers the whole keyspace.

use bytes::Bytes;
use raftcache_core::redis::command_table;
use raftcache_core::types::script::ScriptSha;

use super::{Generator, Words};

/// Their replies may differ (see `exempt`), which cannot be recognized in the reply of a script.
const INEXACT: [&str; 7] =
    ["ttl", "pttl", "expiretime", "pexpiretime", "object", "memory", "incrbyfloat"];

const SHEBANGS: [&str; 7] = [
    "#!lua",
    "#!lua flags=",
    "#!lua flags=no-writes",
    "#!lua flags=allow-oom,allow-stale",
    "#!lua flags=no-writes,allow-cross-slot-keys",
    "#!lua flags=no-cluster",
    "-- #!lua flags=no-writes",
];
/// First lines that keep a script from compiling.
const BROKEN: [&str; 6] =
    ["#!js", "#!lua flags=nope", "#!lua name=x", "local = 1", "if then end", "local x = 1 +* 2"];

const NUMBERS: [&str; 10] =
    ["0", "1", "-1", "3.99", "-3.99", "0.5", "255", "65536", "-2147483649", "1e12"];
const STRINGS: [&str; 7] =
    ["''", "'text'", "'12'", r"'a\r\nb'", r"'\0\255'", r#"'"/\\'"#, "string.rep('x', 40)"];
/// Tables that stand for one reply. The last three only look as if they did.
const TAGGED: [&str; 14] = [
    "{ok = 'FINE'}",
    r"{ok = 'a\r\nb'}",
    "{err = 'MINE it failed'}",
    "redis.status_reply('DONE')",
    "redis.error_reply('MINE it failed')",
    "redis.error_reply('failed')",
    "{double = 1.5}",
    "{double = -3}",
    "{big_number = '123456789012345678901234567890'}",
    "{verbatim_string = {format = 'txt', string = 'text'}}",
    "{set = {member = true}}",
    "{ok = 1}",
    "{double = 'x'}",
    "{1, 2, name = 'ignored'}",
];
/// Statements that end a script with an error.
const FAILURES: [&str; 12] = [
    "error('boom')",
    "error('boom', 0)",
    "error({err = 'MINE boom'})",
    "error(redis.error_reply('MINE boom'))",
    "redis.call('nosuch')",
    "redis.call('multi')",
    "redis.call()",
    "redis.call('get', {})",
    "redis.setresp(4)",
    "local x = undefined",
    "undefined = 1",
    "local x = out.absent.field",
];

/// A function that describes a reply. A null of RESP3 leaves a hole in an array, and Lua defines no single length for that.
const SHAPE: &str = "function(r) if type(r) ~= 'table' then return r == false end \
    local holes = {} for at = 1, table.maxn(r) do if r[at] == nil then holes[#holes + 1] = at end end \
    return r.ok or r.err or #holes == 0 and #r or {table.maxn(r), holes} end";

/// A script and the arguments that it expects.
#[derive(Clone, Default)]
struct Draft {
    lines: Vec<String>,
    keys: Words,
    args: Words,
}

impl Draft {
    fn text(&self) -> Vec<u8> {
        self.lines.join("\n").into()
    }

    fn sha(&self) -> Vec<u8> {
        ScriptSha::of(&self.text()).to_string().into()
    }

    /// A command of the `EVAL` family.
    fn command(&self, name: &str) -> Words {
        let script = if name.contains("sha") { self.sha() } else { self.text() };
        let head = [name.into(), script, self.keys.len().to_string().into()];
        [&head[..], &self.keys[..], &self.args[..]].concat()
    }
}

/// Appends `word` to a script's `KEYS` or `ARGV`, and returns the expression that reads it.
fn passed(name: &str, list: &mut Words, word: &[u8]) -> String {
    list.push(word.to_vec());
    format!("{name}[{}]", list.len())
}

impl Generator {
    /// At least `count` commands.
    pub fn scripts_and_bits(&mut self, count: usize) -> Vec<Words> {
        let (mut commands, mut drafts) = (Vec::new(), Vec::new());
        while commands.len() < count {
            commands.extend(match self.below(10) {
                0 => self.transaction_with_scripts(&mut drafts),
                _ => self.script_or_command(&mut drafts),
            });
        }
        commands
    }

    fn transaction_with_scripts(&mut self, drafts: &mut Vec<Draft>) -> Vec<Words> {
        let mut block = Vec::new();
        if self.chance(30) {
            block.push(Self::command("watch", [self.key(), self.key()]));
            block.push(self.set_bit_or_bit_op());
        }
        block.push(Self::command("multi", []));
        for _ in 0..1 + self.below(4) {
            let commands = self.script_or_command(drafts);
            // The store of scripts is not part of a transaction: it changes even if `WATCH` aborts.
            block.extend(commands.into_iter().filter(|command| command[0] != b"script"));
        }
        block.push(Self::command(self.pick(&["exec", "exec", "exec", "discard"]), []));
        block
    }

    /// `drafts` are scripts that compile and that `SCRIPT LOAD` was drawn for.
    fn script_or_command(&mut self, drafts: &mut Vec<Draft>) -> Vec<Words> {
        let earlier = (!drafts.is_empty()).then(|| drafts[self.below(drafts.len())].clone());
        let suffix = if self.chance(20) { "_ro" } else { "" };
        let script = |sub: &str, arg: Vec<u8>| Self::command("script", [sub.into(), arg]);
        let command = match (self.below(40), earlier) {
            (0..=15, _) => return self.exact_commands(),
            (16..=19, Some(draft)) => draft.command(&format!("evalsha{suffix}")),
            (20, Some(draft)) => [script("exists", draft.sha()), vec![self.value()]].concat(),
            (21, _) if self.chance(30) => {
                script("flush", self.pick(&["SYNC", "async", "x"]).into())
            }
            (22..=23, _) => {
                let draft = self.draft();
                drafts.push(draft.clone());
                script("load", draft.text())
            }
            (24, _) => {
                let mut draft = self.draft();
                draft.lines[0] = self.pick(&BROKEN).to_owned();
                if self.chance(50) { draft.command("eval") } else { script("load", draft.text()) }
            }
            (25, _) => {
                let mut command = self.draft().command("eval");
                command[2] = self.pick(&["-1", "999", "x", ""]).into();
                command
            }
            _ => self.draft().command(&format!("eval{suffix}")),
        };
        vec![command]
    }

    /// A command, perhaps broken, whose reply has the same bytes at both servers; or none.
    fn exact_commands(&mut self) -> Vec<Words> {
        let command = if self.chance(50) { self.bit_command() } else { self.keyed() };
        if INEXACT.iter().any(|name| command[0] == name.as_bytes()) {
            return Vec::new();
        }
        let mut commands = self.finished(command);
        // An error may quote this argument, and we replace its bytes that are not UTF-8.
        commands.retain(|command| !command.iter().any(|word| word == b"\xff\x00"));
        commands
    }

    fn draft(&mut self) -> Draft {
        let mut draft = Draft::default();
        let first = if self.chance(25) { self.pick(&SHEBANGS) } else { "" };
        // The number makes the digest unique, so that only `SCRIPT LOAD` decides whether it is known.
        draft.lines = vec![first.to_owned(), format!("local out = {{}} -- {}", self.random.bits())];
        for _ in 0..1 + self.below(5) {
            match self.below(20) {
                0..=10 => {
                    for command in self.exact_commands() {
                        let call = self.call(&command, &mut draft);
                        draft.lines.push(format!("out[#out + 1] = {call}"));
                    }
                }
                11..=12 => {
                    draft.lines.push(format!("redis.setresp({})", self.pick(&["3", "3", "2"])))
                }
                13 => draft.lines.push(self.pick(&FAILURES).to_owned()),
                14..=16 => draft.lines.push(format!("out[#out + 1] = {}", self.reply_value(2))),
                _ => draft.lines.push(format!("out[#out + 1] = {}", self.library_call())),
            }
        }
        let result = self.pick(&["out", "out", "out", "out[#out]", "{#KEYS, #ARGV, out[1]}"]);
        draft.lines.push(format!("return {result}"));
        draft
    }

    /// An expression that runs `command`, and shows its reply or the Lua value that the reply became.
    fn call(&mut self, command: &Words, draft: &mut Draft) -> String {
        let args: Vec<Bytes> = command.iter().cloned().map(Bytes::from).collect();
        let row = command_table::resolve(&args).and_then(Result::ok);
        let keys: Vec<usize> = row.iter().flat_map(|row| row.key_indices(&args)).collect();
        let mut parts = Vec::new();
        for (at, word) in command.iter().enumerate() {
            let number = String::from_utf8_lossy(word).parse::<i32>().ok().map(|n| n.to_string());
            parts.push(match number.filter(|number| number.as_bytes() == word.as_slice()) {
                _ if keys.contains(&at) && self.chance(90) => passed("KEYS", &mut draft.keys, word),
                Some(number) if self.chance(60) => number,
                _ if word.len() > 20 || self.chance(40) => passed("ARGV", &mut draft.args, word),
                _ => {
                    let escaped: Vec<String> = word.iter().map(u8::to_string).collect();
                    format!("string.char({})", escaped.join(", "))
                }
            });
        }
        let parts = parts.join(", ");
        match self.below(10) {
            0..=2 => format!("redis.call({parts})"),
            3 => format!("{{pcall(redis.call, {parts})}}"),
            4 => format!("type(redis.pcall({parts}))"),
            5 => format!("({SHAPE})(redis.pcall({parts}))"),
            _ => format!("redis.pcall({parts})"),
        }
    }

    /// An expression for any value that a script can return.
    fn reply_value(&mut self, depth: usize) -> String {
        match self.below(if depth == 0 { 3 } else { 6 }) {
            0 => self.pick(&TAGGED).to_owned(),
            1..=2 => self.data(0),
            3 => format!("{{map = {{name = {}}}}}", self.reply_value(depth - 1)),
            4 => format!("{{{}, nil, 'unseen'}}", self.reply_value(depth - 1)),
            _ => format!("{{{}, {}}}", self.reply_value(depth - 1), self.reply_value(depth - 1)),
        }
    }

    /// An expression for a value that JSON and MessagePack can hold.
    fn data(&mut self, depth: usize) -> String {
        match self.below(if depth == 0 { 5 } else { 8 }) {
            0..=1 => self.pick(&NUMBERS).to_owned(),
            2..=3 => self.pick(&STRINGS).to_owned(),
            4 => self.pick(&["true", "false", "{}"]).to_owned(),
            5 => format!("{{name = {}}}", self.data(depth - 1)),
            _ => format!("{{{}, {}}}", self.data(depth - 1), self.data(depth - 1)),
        }
    }

    fn library_call(&mut self) -> String {
        let (data, text) = (self.data(2), self.pick(&STRINGS));
        let (a, b) = ((self.random.bits() as i32) >> self.below(32), self.below(40));
        match self.below(10) {
            0 => format!("cjson.encode({data})"),
            1 => format!("cjson.decode(cjson.encode({data}))"),
            2 => format!("cmsgpack.pack({data}, {a})"),
            3 => format!("{{cmsgpack.unpack(cmsgpack.pack({data}, {a}))}}"),
            4..=5 => {
                let order = self.pick(&["<", ">"]);
                let layout =
                    format!("'{order}{}Bc0'", self.pick(&["b", "H", "i4", "I3", "l", "d"]));
                let packed = format!("struct.pack({layout}, {a}, #({text}) + 1, {text} .. '!')");
                format!("{{{packed}, struct.unpack({layout}, {packed})}}")
            }
            6..=7 => {
                let names = ["band", "bor", "bxor", "lshift", "rshift", "arshift", "rol", "ror"];
                let result = format!("bit.{}({a}, {b})", self.pick(&names));
                format!("{{{result}, bit.tohex({result}), bit.bnot({a}), bit.bswap({a})}}")
            }
            8 => format!("redis.sha1hex({text})"),
            _ => {
                format!("{{tostring({a} / 7), string.format('%d %5.2f', {a}, {b} / 3), {b} .. ''}}")
            }
        }
    }
}
