//! A recursive descent parser of paths, without backtracking. Spaces may stand between any two tokens.

use std::borrow::Cow;

use super::error::{NESTING_MAX, PathError};
use super::syntax::{Condition, INLINE_SEGMENTS, Key, Operand, Operator, Segment, Segments};
use crate::{Budget, Error, Number, Value};

/// Work for each byte of a path.
const BYTE_WORK: usize = 4;
/// Scratch bytes of a segment or a key, with the spare capacity of its list.
const SEGMENT_BYTES: usize = 96;
/// Scratch bytes of a condition, with the spare capacity of its list.
const CONDITION_BYTES: usize = 512;

const OPERATORS: [(&str, Operator); 7] = [
    ("==", Operator::Equal),
    ("!=", Operator::NotEqual),
    ("<=", Operator::LessOrEqual),
    (">=", Operator::GreaterOrEqual),
    ("=~", Operator::Matches),
    ("<", Operator::Less),
    (">", Operator::Greater),
];

pub(super) fn parse<'p>(
    text: &'p str,
    is_legacy: bool,
    budget: &dyn Budget,
) -> Result<Segments<'p>, Error> {
    let mut segments = Segments::new();
    if text == "$" || text == "." {
        return Ok(segments);
    }
    budget.charge_work(text.len() * BYTE_WORK)?;
    let mut parser = Parser { text, at: usize::from(!is_legacy), nesting: 0, roots: 0, budget };
    if is_legacy && !text.starts_with('.') {
        segments.push(parser.after_dot()?);
    }
    parser.segments(&mut segments)?;
    match parser.peek() {
        None => Ok(segments),
        Some(_) => Err(parser.expected("'.', '[' or the end")),
    }
}

/// Whether a name without quotes may hold the byte. Redis allows these, but none outside ASCII.
fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric()
        || matches!(
            byte,
            b'_' | b'-' | b':' | b'$' | b'/' | b'#' | b'%' | b'+' | b'^' | b'`' | b'~' | 0x80..
        )
}

struct Parser<'p, 'b> {
    text: &'p str,
    /// Invariant: at a character boundary of `text`.
    at: usize,
    nesting: usize,
    /// The number of `Operand::Root` so far.
    roots: usize,
    budget: &'b dyn Budget,
}

impl<'p> Parser<'p, '_> {
    fn segments(&mut self, segments: &mut Segments<'p>) -> Result<(), Error> {
        loop {
            let segment = match self.peek() {
                Some(b'[') => self.brackets()?,
                Some(b'.') => {
                    self.at += 1;
                    if self.byte() == Some(b'.') {
                        self.at += 1;
                        self.push(segments, Segment::Descendants)?;
                    }
                    self.after_dot()?
                }
                _ => return Ok(()),
            };
            self.push(segments, segment)?;
        }
    }

    fn push(&self, segments: &mut Segments<'p>, segment: Segment<'p>) -> Result<(), Error> {
        if self.nesting > 0 || segments.len() >= INLINE_SEGMENTS {
            self.budget.charge_scratch(SEGMENT_BYTES)?;
        }
        segments.push(segment);
        Ok(())
    }

    fn after_dot(&mut self) -> Result<Segment<'p>, Error> {
        match self.peek() {
            Some(b'[') => self.brackets(),
            Some(b'*') => {
                self.at += 1;
                Ok(Segment::Wildcard)
            }
            _ => match self.take_while(is_name_byte) {
                "" => Err(self.expected("a name, '*' or '['")),
                name => Ok(Segment::Child(Key::Name(Cow::Borrowed(name)))),
            },
        }
    }

    fn brackets(&mut self) -> Result<Segment<'p>, Error> {
        self.at += 1;
        let segment = match self.peek() {
            Some(b'*') => self.after_dot()?,
            Some(b'?') => {
                self.at += 1;
                Segment::Filter(Box::new(self.disjunction()?))
            }
            Some(b'"' | b'\'') => {
                let name = self.string()?;
                self.keys(Key::Name(name))?
            }
            Some(b':') => self.slice(0)?,
            Some(b'-' | b'0'..=b'9') => {
                let index = self.index()?;
                match self.peek() {
                    Some(b':') => self.slice(index)?,
                    _ => self.keys(Key::Index(index))?,
                }
            }
            _ => return Err(self.expected("an index, a slice, a quoted name, '*' or '?'")),
        };
        if self.eat("]") { Ok(segment) } else { Err(self.expected("']'")) }
    }

    /// One key, or a union of keys of the same kind.
    fn keys(&mut self, first: Key<'p>) -> Result<Segment<'p>, Error> {
        if self.peek() != Some(b',') {
            return Ok(Segment::Child(first));
        }
        let are_names = matches!(first, Key::Name(_));
        let mut keys = vec![first];
        while self.eat(",") {
            self.budget.charge_scratch(SEGMENT_BYTES)?;
            keys.push(if are_names {
                Key::Name(self.string()?)
            } else {
                Key::Index(self.index()?)
            });
        }
        Ok(Segment::Union(keys.into()))
    }

    /// A slice, from its first colon.
    fn slice(&mut self, start: i64) -> Result<Segment<'p>, Error> {
        self.at += 1;
        let end = if matches!(self.peek(), Some(b':' | b']')) { i64::MAX } else { self.index()? };
        let step = match (self.eat(":"), self.peek()) {
            (false, _) | (true, Some(b']')) => 1,
            (true, Some(b'1'..=b'9')) => u32::try_from(self.index()?).unwrap_or(u32::MAX),
            (true, _) => return Err(self.expected("a positive step")),
        };
        Ok(Segment::Slice { start, end, step })
    }

    fn disjunction(&mut self) -> Result<Condition<'p>, Error> {
        if self.nesting == NESTING_MAX {
            return Err(PathError::Nesting.into());
        }
        self.nesting += 1;
        let condition = self.joined("||", Self::conjunction, Condition::Or);
        self.nesting -= 1;
        condition
    }

    fn conjunction(&mut self) -> Result<Condition<'p>, Error> {
        self.joined("&&", Self::condition, Condition::And)
    }

    /// Conditions with a separator between them. They form a flat list, so their number costs no stack.
    fn joined(
        &mut self,
        separator: &str,
        parse: fn(&mut Self) -> Result<Condition<'p>, Error>,
        join: fn(Vec<Condition<'p>>) -> Condition<'p>,
    ) -> Result<Condition<'p>, Error> {
        let first = parse(self)?;
        if !self.eat(separator) {
            return Ok(first);
        }
        let mut conditions = vec![first, parse(self)?];
        while self.eat(separator) {
            conditions.push(parse(self)?);
        }
        Ok(join(conditions))
    }

    fn condition(&mut self) -> Result<Condition<'p>, Error> {
        if self.eat("(") {
            let inner = self.disjunction()?;
            return if self.eat(")") {
                Ok(inner)
            } else {
                Err(self.expected("an operator or ')'"))
            };
        }
        self.budget.charge_scratch(CONDITION_BYTES)?;
        let left = self.operand()?;
        match OPERATORS.iter().find(|(token, _)| self.eat(token)) {
            Some((_, operator)) => Ok(Condition::Compare(left, *operator, self.operand()?)),
            None => Ok(Condition::Exists(left)),
        }
    }

    fn operand(&mut self) -> Result<Operand<'p>, Error> {
        let Some(origin @ (b'@' | b'$')) = self.peek() else {
            return self.literal().map(Operand::Literal);
        };
        self.at += 1;
        let mut segments = Segments::new();
        // The first dot is optional. After a space it is not, or `@ in [1]` would be taken for a path.
        if self.byte().is_some_and(|byte| byte == b'*' || is_name_byte(byte)) {
            segments.push(self.after_dot()?);
        }
        self.segments(&mut segments)?;
        if origin == b'@' {
            return Ok(Operand::Current(segments.into_vec()));
        }
        self.roots += 1;
        Ok(Operand::Root { number: self.roots - 1, segments: segments.into_vec() })
    }

    fn literal(&mut self) -> Result<Value, Error> {
        match self.peek() {
            Some(b'"' | b'\'') => {
                let string = self.string()?;
                self.budget.charge_scratch(2 * string.len())?;
                Ok(Value::string(&string))
            }
            Some(b'-' | b'0'..=b'9') => self.number().map(Value::number),
            _ if self.eat("true") => Ok(Value::bool(true)),
            _ if self.eat("false") => Ok(Value::bool(false)),
            _ if self.eat("null") => Ok(Value::null()),
            _ => Err(self.expected("'@', '$', a number, a string, true, false or null")),
        }
    }

    fn number(&mut self) -> Result<Number, Error> {
        let start = self.at;
        self.integer_text()?;
        if self.byte() == Some(b'.') {
            self.at += 1;
            if self.take_while(|byte| byte.is_ascii_digit()).is_empty() {
                return Err(self.expected("a digit"));
            }
        }
        let text = &self.text[start..self.at];
        match (text.parse::<i64>(), text.parse::<u64>(), text.parse::<f64>()) {
            (Ok(integer), ..) => Ok(integer.into()),
            (_, Ok(integer), _) => Ok(integer.into()),
            (.., Ok(float)) if float.is_finite() => Ok(Number::Float(float)),
            _ => Err(self.expected("a smaller number")),
        }
    }

    /// An integer, which saturates.
    fn index(&mut self) -> Result<i64, Error> {
        let text = self.integer_text()?;
        Ok(text.parse().unwrap_or(if text.starts_with('-') { i64::MIN } else { i64::MAX }))
    }

    fn integer_text(&mut self) -> Result<&'p str, Error> {
        let is_negative = self.peek() == Some(b'-');
        let start = self.at;
        self.at += usize::from(is_negative);
        if self.byte() == Some(b'0') {
            self.at += 1;
        } else if self.take_while(|byte| byte.is_ascii_digit()).is_empty() {
            return Err(self.expected("a digit"));
        }
        Ok(&self.text[start..self.at])
    }

    /// A quoted string. Only its quote and the backslash can be escaped.
    fn string(&mut self) -> Result<Cow<'p, str>, Error> {
        let Some(quote @ (b'"' | b'\'')) = self.peek() else {
            return Err(self.expected("a quoted name"));
        };
        self.at += 1;
        let start = self.at;
        let mut has_escapes = false;
        loop {
            self.take_while(|byte| byte != quote && byte != b'\\');
            match self.text.as_bytes()[self.at..] {
                [b'\\', escaped, ..] if escaped == quote || escaped == b'\\' => self.at += 2,
                [b'\\', ..] => {
                    return Err(self.expected("a quote or a backslash after the backslash"));
                }
                [] => return Err(self.expected("a closing quote")),
                _ => break,
            }
            has_escapes = true;
        }
        let text = &self.text[start..self.at];
        self.at += 1;
        if !has_escapes {
            return Ok(Cow::Borrowed(text));
        }
        self.budget.charge_scratch(text.len())?;
        let mut unescaped = String::with_capacity(text.len());
        let mut chars = text.chars();
        while let Some(next) = chars.next() {
            unescaped.extend(if next == '\\' { chars.next() } else { Some(next) });
        }
        Ok(Cow::Owned(unescaped))
    }

    fn byte(&self) -> Option<u8> {
        self.text.as_bytes().get(self.at).copied()
    }

    /// Skips spaces, and returns the first byte of the next token.
    fn peek(&mut self) -> Option<u8> {
        while self.byte() == Some(b' ') {
            self.at += 1;
        }
        self.byte()
    }

    fn eat(&mut self, token: &str) -> bool {
        let is_next = self.peek().is_some() && self.text[self.at..].starts_with(token);
        if is_next {
            self.at += token.len();
        }
        is_next
    }

    /// `accepts` must treat all bytes outside ASCII alike.
    fn take_while(&mut self, accepts: impl Fn(u8) -> bool) -> &'p str {
        let start = self.at;
        while self.byte().is_some_and(&accepts) {
            self.at += 1;
        }
        &self.text[start..self.at]
    }

    #[cold]
    fn expected(&self, expected: &'static str) -> Error {
        PathError::Syntax { position: u32::try_from(self.at).unwrap_or(u32::MAX), expected }.into()
    }
}
