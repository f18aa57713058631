//! `cjson.decode`.

use mlua::{Error, Result, Table, Value};

use super::json_settings::JsonSettings;
use crate::heap_limit::{VALUE_BYTES_MAX, build_within};
use crate::libraries::buffer::Buffer;
use crate::libraries::call::{Call, DEPTH_MAX};

/// Creating a table or a string costs more than other values do.
const STEPS_PER_ALLOCATION: usize = 1;

pub(super) fn decode(call: &Call, settings: JsonSettings, text: &[u8]) -> Result<Value> {
    if text.len() >= 2 && text[..2].contains(&0) {
        return Err(Error::runtime("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut reader = JsonReader { call, settings, text, position: 0, token_start: 0 };
    let token = reader.token()?;
    let bytes_max = text.len().saturating_mul(VALUE_BYTES_MAX);
    let value = build_within(call.lua, bytes_max, || reader.value(token, 0))?;
    match reader.token()? {
        JsonToken::End => Ok(value),
        other => Err(reader.unexpected("the end", &other)),
    }
}

enum JsonToken {
    Punctuation(u8),
    Scalar(Value),
    End,
    Invalid(&'static str),
}

impl JsonToken {
    fn name(&self) -> &'static str {
        match self {
            Self::Punctuation(b'{') => "T_OBJ_BEGIN",
            Self::Punctuation(b'}') => "T_OBJ_END",
            Self::Punctuation(b'[') => "T_ARR_BEGIN",
            Self::Punctuation(b']') => "T_ARR_END",
            Self::Punctuation(b':') => "T_COLON",
            Self::Punctuation(_) => "T_COMMA",
            Self::Scalar(Value::String(_)) => "T_STRING",
            Self::Scalar(Value::Number(_)) => "T_NUMBER",
            Self::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Self::Scalar(_) => "T_NULL",
            Self::End => "T_END",
            Self::Invalid(reason) => reason,
        }
    }
}

struct JsonReader<'a> {
    call: &'a Call<'a>,
    settings: JsonSettings,
    text: &'a [u8],
    /// Invariant: at most the length of `text`.
    position: usize,
    /// Where the last token starts or, in an invalid string, where the mistake is.
    token_start: usize,
}

impl JsonReader<'_> {
    /// Reads the value that starts with `token` and is inside `depth` tables.
    fn value(&mut self, token: JsonToken, depth: usize) -> Result<Value> {
        self.call.spend(1)?;
        match token {
            JsonToken::Scalar(value) => Ok(value),
            JsonToken::Punctuation(b'[') => self.array(depth + 1).map(Value::Table),
            JsonToken::Punctuation(b'{') => self.object(depth + 1).map(Value::Table),
            other => Err(self.unexpected("value", &other)),
        }
    }

    fn new_table(&self, depth: usize) -> Result<Table> {
        if depth > self.settings.decode_depth_max.min(DEPTH_MAX) {
            let position = self.position;
            let text =
                format!("Found too many nested data structures ({depth}) at character {position}");
            return Err(Error::runtime(text));
        }
        self.call.spend(STEPS_PER_ALLOCATION)?;
        self.call.lua.create_table()
    }

    fn array(&mut self, depth: usize) -> Result<Table> {
        let table = self.new_table(depth)?;
        let mut token = self.token()?;
        if matches!(token, JsonToken::Punctuation(b']')) {
            return Ok(table);
        }
        let mut index = 0;
        loop {
            index += 1;
            table.raw_seti(index, self.value(token, depth)?)?;
            match self.token()? {
                JsonToken::Punctuation(b',') => token = self.token()?,
                JsonToken::Punctuation(b']') => return Ok(table),
                other => return Err(self.unexpected("comma or array end", &other)),
            }
        }
    }

    fn object(&mut self, depth: usize) -> Result<Table> {
        let table = self.new_table(depth)?;
        let mut token = self.token()?;
        if matches!(token, JsonToken::Punctuation(b'}')) {
            return Ok(table);
        }
        loop {
            let JsonToken::Scalar(key @ Value::String(_)) = token else {
                return Err(self.unexpected("object key string", &token));
            };
            match self.token()? {
                JsonToken::Punctuation(b':') => token = self.token()?,
                other => return Err(self.unexpected("colon", &other)),
            }
            table.raw_set(key, self.value(token, depth)?)?;
            match self.token()? {
                JsonToken::Punctuation(b',') => token = self.token()?,
                JsonToken::Punctuation(b'}') => return Ok(table),
                other => return Err(self.unexpected("comma or object end", &other)),
            }
        }
    }

    fn unexpected(&self, expected: &str, found: &JsonToken) -> Error {
        let (found, character) = (found.name(), self.token_start + 1);
        Error::runtime(format!("Expected {expected} but found {found} at character {character}"))
    }

    fn token(&mut self) -> Result<JsonToken> {
        self.position +=
            span(&self.text[self.position..], |byte| matches!(byte, b' ' | b'\t' | b'\n' | b'\r'));
        self.token_start = self.position;
        let rest = &self.text[self.position..];
        let (length, token) = match rest {
            // Redis reads the text as a C string.
            [] | [0, ..] => (0, JsonToken::End),
            [byte @ (b'{' | b'}' | b'[' | b']' | b':' | b','), ..] => {
                (1, JsonToken::Punctuation(*byte))
            }
            [b'"', ..] => return self.string(),
            [b't', b'r', b'u', b'e', ..] => (4, JsonToken::Scalar(Value::Boolean(true))),
            [b'f', b'a', b'l', b's', b'e', ..] => (5, JsonToken::Scalar(Value::Boolean(false))),
            [b'n', b'u', b'l', b'l', ..] => (4, JsonToken::Scalar(Value::NULL)),
            [b'-' | b'0'..=b'9', ..] => return self.number(),
            _ if self.settings.decode_invalid_numbers && is_extended_number(rest) => {
                return self.number();
            }
            _ => (0, JsonToken::Invalid("invalid token")),
        };
        self.position += length;
        Ok(token)
    }

    fn string(&mut self) -> Result<JsonToken> {
        self.call.spend(STEPS_PER_ALLOCATION)?;
        self.position += 1;
        let mut unescaped = Buffer::new(self.call.lua);
        let mut escapes = 0;
        loop {
            let rest = &self.text[self.position..];
            let (plain, rest) = rest.split_at(span(rest, |byte| !matches!(byte, b'"' | b'\\' | 0)));
            self.position += plain.len();
            let escape = match rest {
                [b'"', ..] => {
                    self.position += 1;
                    let string = if escapes == 0 {
                        self.call.lua.create_string(plain)?
                    } else {
                        unescaped.push(plain)?;
                        unescaped.into_string(self.call.lua)?
                    };
                    return Ok(JsonToken::Scalar(Value::String(string)));
                }
                [b'\\', b'u', ..] => unicode_escape(rest).ok_or("invalid unicode escape code"),
                [b'\\', ..] => letter_escape(rest).ok_or("invalid escape code"),
                _ => Err("unexpected end of string"),
            };
            let (character, length) = match escape {
                Ok(escape) => escape,
                Err(reason) => {
                    self.token_start = self.position;
                    return Ok(JsonToken::Invalid(reason));
                }
            };
            unescaped.push(plain)?;
            unescaped.push(character.encode_utf8(&mut [0; 4]).as_bytes())?;
            self.position += length;
            escapes += 1;
            if escapes % super::ESCAPES_PER_STEP == 0 {
                self.call.spend(1)?;
            }
        }
    }

    /// Reads the longest prefix that C's `strtod` accepts.
    fn number(&mut self) -> Result<JsonToken> {
        let rest = &self.text[self.position..];
        let sign = usize::from(matches!(rest, [b'+' | b'-', ..]));
        let text = &rest[..sign + unsigned_number_length(&rest[sign..])];
        let decimal = str::from_utf8(text).ok().and_then(|text| text.parse().ok());
        let number = match decimal {
            _ if !self.settings.decode_invalid_numbers && is_extended_number(rest) => None,
            Some(number) => Some(number),
            // Lua reads hexadecimal numbers and `nan(...)`, which Rust does not.
            None => {
                self.call.spend(STEPS_PER_ALLOCATION)?;
                self.call.coerce_number(&Value::String(self.call.lua.create_string(text)?))?
            }
        };
        self.position += text.len();
        let invalid = JsonToken::Invalid("invalid number");
        Ok(number.map_or(invalid, |number| JsonToken::Scalar(Value::Number(number))))
    }
}

/// The length of the longest prefix whose bytes all match.
#[inline]
fn span(text: &[u8], matches: impl Fn(u8) -> bool) -> usize {
    let mut length = 0;
    while length < text.len() && matches(text[length]) {
        length += 1;
    }
    length
}

fn starts_with_word(text: &[u8], word: &str) -> bool {
    text.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word.as_bytes()))
}

/// Whether `text` starts with a number that only `decode_invalid_numbers` allows.
fn is_extended_number(text: &[u8]) -> bool {
    let unsigned = text.strip_prefix(b"-").unwrap_or(text);
    text.starts_with(b"+")
        || matches!(unsigned, [b'0', b'x' | b'X' | b'0'..=b'9', ..])
        || starts_with_word(unsigned, "inf")
        || starts_with_word(unsigned, "nan")
}

fn unsigned_number_length(text: &[u8]) -> usize {
    match text {
        [b'0', b'x' | b'X', digits @ ..] => {
            match float_length(digits, |byte| byte.is_ascii_hexdigit(), b'p') {
                0 => 1,
                length => 2 + length,
            }
        }
        [b'0'..=b'9' | b'.', ..] => float_length(text, |byte| byte.is_ascii_digit(), b'e'),
        _ if starts_with_word(text, "infinity") => 8,
        _ if starts_with_word(text, "nan(") => {
            let end = 4 + span(&text[4..], |byte| byte.is_ascii_alphanumeric() || byte == b'_');
            if text.get(end) == Some(&b')') { end + 1 } else { 3 }
        }
        _ if starts_with_word(text, "inf") || starts_with_word(text, "nan") => 3,
        _ => 0,
    }
}

/// The length of digits with an optional point and exponent, or zero if there is no digit.
fn float_length(text: &[u8], is_digit: impl Fn(u8) -> bool + Copy, exponent_letter: u8) -> usize {
    let mut length = span(text, is_digit);
    let has_point = text.get(length) == Some(&b'.');
    if has_point {
        length += 1 + span(&text[length + 1..], is_digit);
    }
    if length == usize::from(has_point) {
        return 0;
    }
    if text.get(length).map(u8::to_ascii_lowercase) != Some(exponent_letter) {
        return length;
    }
    let digits_start = length + 1 + usize::from(matches!(text.get(length + 1), Some(b'+' | b'-')));
    match span(&text[digits_start..], |byte| byte.is_ascii_digit()) {
        0 => length,
        digits => digits_start + digits,
    }
}

/// The character and the length of an escape such as `\n`.
fn letter_escape(text: &[u8]) -> Option<(char, usize)> {
    let character = match *text.get(1)? {
        byte @ (b'"' | b'\\' | b'/') => char::from(byte),
        b'b' => '\x08',
        b'f' => '\x0c',
        b'n' => '\n',
        b'r' => '\r',
        b't' => '\t',
        _ => return None,
    };
    Some((character, 2))
}

/// The character and the length of `\uXXXX`, or of two such escapes that are a surrogate pair.
fn unicode_escape(text: &[u8]) -> Option<(char, usize)> {
    let code_unit = |start: usize| {
        let digits = text.get(start..start + 6)?.strip_prefix(b"\\u")?;
        digits
            .iter()
            .try_fold(0, |unit, &digit| Some(unit << 4 | char::from(digit).to_digit(16)? as u16))
    };
    let first = code_unit(0)?;
    match char::from_u32(first.into()) {
        Some(character) => Some((character, 6)),
        None => Some((char::decode_utf16([first, code_unit(6)?]).next()?.ok()?, 12)),
    }
}
