//! Rewrites the parts of a Lua 5.1 text that Luau reads differently: escapes in strings, and `arg`. Lines keep their
//! numbers. The compiler reports bad syntax.

/// A script may have a local named `select`.
const SAVE_SELECT: &[u8] = b"local __select=select;";
/// In Lua 5.1, a function with `...` among its parameters has a local `arg`. It is nil if the body uses `...`.
const ARG_TABLE: &[u8] = b"local arg={n=__select('#',...),...};";
const ARG_NIL: &[u8] = b"local arg;";

/// A function whose `end` is still to come.
#[derive(Default)]
struct OpenFunction {
    /// Where its body begins in the output; `None` among the parameters.
    body_at: Option<usize>,
    has_varargs: bool,
    uses_varargs: bool,
    /// Also in the functions inside it.
    names_arg: bool,
    /// Its open blocks that close with `end`.
    blocks: usize,
}

/// Finds the functions that need `arg`.
#[derive(Default)]
struct ArgFinder {
    open: Vec<OpenFunction>,
    /// With their places in the output.
    declarations: Vec<(usize, &'static [u8])>,
}

impl ArgFinder {
    fn on_token(&mut self, token: &[u8], end: usize) {
        if token == b"function" {
            self.open.push(OpenFunction::default());
        }
        let Some(function) = self.open.last_mut() else { return };
        match (token, function.body_at) {
            (b"...", None) => function.has_varargs = true,
            (b")", None) => function.body_at = Some(end),
            (b"...", _) => function.uses_varargs = true,
            (b"arg", _) => function.names_arg = true,
            (b"do" | b"if", _) => function.blocks += 1,
            (b"end", _) if function.blocks > 0 => function.blocks -= 1,
            (b"end", Some(body_at)) => {
                let names_arg = function.names_arg;
                if names_arg && function.has_varargs {
                    let declaration = if function.uses_varargs { ARG_NIL } else { ARG_TABLE };
                    self.declarations.push((body_at, declaration));
                }
                self.open.pop();
                if let Some(outer) = self.open.last_mut() {
                    outer.names_arg |= names_arg;
                }
            }
            _ => {}
        }
    }
}

pub(crate) fn to_luau(mut text: &[u8]) -> Vec<u8> {
    let (mut out, mut finder) = (Vec::with_capacity(text.len()), ArgFinder::default());
    while let [first, rest @ ..] = text {
        if matches!(first, b'"' | b'\'') {
            text = copy_quoted(*first, rest, &mut out);
            continue;
        }
        let (token, rest) = text.split_at(token_len(text));
        out.extend_from_slice(token);
        finder.on_token(token, out.len());
        text = rest;
    }
    if finder.declarations.is_empty() {
        return out;
    }
    finder.declarations.sort_unstable();
    let (mut pieces, mut from) = (vec![SAVE_SELECT], 0);
    for (at, declaration) in finder.declarations {
        pieces.extend([&out[from..at], declaration]);
        from = at;
    }
    pieces.push(&out[from..]);
    pieces.concat()
}

/// Copies a string whose opening quote was read, and returns the text behind it.
fn copy_quoted<'a>(quote: u8, mut text: &'a [u8], out: &mut Vec<u8>) -> &'a [u8] {
    out.push(quote);
    loop {
        let (read, written): (usize, &[u8]) = match text {
            [] => return text,
            [first, rest @ ..] if *first == quote => {
                out.push(quote);
                return rest;
            }
            // Lua 5.1 has no such escapes, and drops the backslash.
            [b'\\', b'x' | b'u' | b'z' | 0, ..] => (1, b""),
            [b'\\', _, ..] => (2, &text[..2]),
            [0, ..] => (1, b"\\000"),
            _ => (1, &text[..1]),
        };
        out.extend_from_slice(written);
        text = &text[read..];
    }
}

/// The length of the comment, long string, word or sign that `text` begins with.
fn token_len(text: &[u8]) -> usize {
    let is_word = |byte: &&u8| byte.is_ascii_alphanumeric() || **byte == b'_';
    match text {
        [b'-', b'-', rest @ ..] => {
            let line = || memchr::memchr2(b'\n', b'\r', rest);
            2 + long_string_len(rest).or_else(line).unwrap_or(rest.len())
        }
        [b'[', ..] => long_string_len(text).unwrap_or(1),
        [b'.', b'.', b'.', ..] => 3,
        _ => text.iter().take_while(is_word).count().max(1),
    }
}

/// The length of the `[==[ ... ]==]` that `text` begins with, if any.
fn long_string_len(text: &[u8]) -> Option<usize> {
    let rest = text.strip_prefix(b"[")?;
    let (equals, rest) = rest.split_at(rest.iter().take_while(|byte| **byte == b'=').count());
    let body = rest.strip_prefix(b"[")?;
    let close = [&b"]"[..], equals, &b"]"[..]].concat();
    Some(memchr::memmem::find(body, &close).map_or(text.len(), |at| at + 2 * close.len()))
}
