//! Rewrites an expression of the `regex` crate for `regex-lite`, and measures it.
//!
//! Characters and classes become explicit sets, and groups lose their captures. Other syntax is copied.

use super::char_set::{CharRange, CharSet, add_other_cases};
use super::{charge, unicode};
use crate::path::error::{PATTERN_NESTING_MAX, PATTERN_STATES_MAX, PathError};
use crate::{Budget, Error};

/// Work and scratch bytes for each range that is collected, written and parsed again.
const WRITTEN_RANGE_BYTES: usize = 64;
/// Work for one pass over the table of cases.
const CASE_WORK: usize = 512;
/// Repetition operators in a row, as in `a{2}+`. Each nests the expression deeper.
const REPETITIONS_MAX: usize = 3;

/// The POSIX classes. Each pair of bytes is a range.
const POSIX_CLASSES: [(&str, &[u8]); 14] = [
    ("alnum:]", b"09AZaz"),
    ("alpha:]", b"AZaz"),
    ("ascii:]", b"\0\x7f"),
    ("blank:]", b"\t\t  "),
    ("cntrl:]", b"\0\x1f\x7f\x7f"),
    ("digit:]", b"09"),
    ("graph:]", b"!~"),
    ("lower:]", b"az"),
    ("print:]", b" ~"),
    ("punct:]", b"!/:@[`{~"),
    ("space:]", b"\t\r  "),
    ("upper:]", b"AZ"),
    ("word:]", b"09AZ__az"),
    ("xdigit:]", b"09AFaf"),
];

/// A token precedes its prefixes.
const WORD_BOUNDARIES: [&str; 8] =
    [r"\b{start}", r"\b{end}", r"\b{start-half}", r"\b{end-half}", r"\b", r"\B", r"\<", r"\>"];

#[derive(Default)]
pub(super) struct Translation {
    pub text: String,
    pub size: PatternSize,
    /// The characters and classes, in order.
    pub sets: Vec<CharSet>,
    /// The expression has no alternative or repetition, and at most one state precedes its first set.
    pub is_sequence: bool,
    pub has_word_boundary: bool,
}

/// An upper bound of a compiled expression or of a part of it.
#[derive(Clone, Copy, Default)]
pub(super) struct PatternSize {
    pub states: usize,
    pub ranges: usize,
}

/// Returns `None` for invalid syntax. `regex-lite` finds the remaining mistakes, such as unknown flags.
pub(super) fn translate(source: &str, budget: &dyn Budget) -> Result<Option<Translation>, Error> {
    let output = Translation { is_sequence: true, ..Translation::default() };
    let mut translator = Translator { rest: source, ignores_case: false, output, budget };
    match translator.alternatives(0) {
        Ok(()) => Ok(translator.rest.is_empty().then_some(translator.output)),
        Err(TranslateError::Invalid) => Ok(None),
        Err(TranslateError::Refused(error)) => Err(error),
    }
}

enum TranslateError {
    Invalid,
    Refused(Error),
}

impl From<Error> for TranslateError {
    fn from(error: Error) -> Self {
        TranslateError::Refused(error)
    }
}

fn unsupported(construct: &'static str) -> TranslateError {
    Error::from(PathError::PatternUnsupported(construct)).into()
}

struct Translator<'s> {
    rest: &'s str,
    ignores_case: bool,
    output: Translation,
    budget: &'s dyn Budget,
}

impl<'s> Translator<'s> {
    /// Translates up to the end of the expression or of the current group.
    fn alternatives(&mut self, depth: usize) -> Result<(), TranslateError> {
        if depth > PATTERN_NESTING_MAX {
            return Err(Error::from(PathError::PatternNesting).into());
        }
        while !self.rest.is_empty() && !self.rest.starts_with(')') {
            let before = self.output.size;
            if self.copy("|") {
                self.output.is_sequence = false;
                self.grow(3, 0)?;
            } else if !self.eat("(") {
                self.atom()?;
                self.repetitions(before)?;
            } else if self.group(depth)? {
                self.repetitions(before)?;
            }
        }
        Ok(())
    }

    /// Translates from after a `(`. Returns false if that only sets flags.
    fn group(&mut self, depth: usize) -> Result<bool, TranslateError> {
        let outer_ignores_case = self.ignores_case;
        self.output.text.push_str("(?");
        if self.eat("?P<") || self.eat("?<") {
            let name = self.until('>')?;
            let is_letter =
                |next: char| next.is_ascii_alphabetic() || next == '_' || !next.is_ascii();
            let is_allowed =
                |next: char| is_letter(next) || next.is_ascii_digit() || ".[]".contains(next);
            if !name.starts_with(is_letter) || !name.chars().all(is_allowed) {
                return Err(TranslateError::Invalid);
            }
        } else if self.eat("?") {
            let mut is_on = true;
            while !self.eat(":") {
                let flag = self.next()?;
                self.output.text.push(flag);
                match flag {
                    ')' => return Ok(false),
                    '-' => is_on = false,
                    'i' => self.ignores_case = is_on,
                    'x' if is_on => return Err(unsupported("the flag x")),
                    'u' if !is_on => return Err(unsupported("the flag -u")),
                    'm' | 's' | 'u' | 'x' | 'R' | 'U' => {}
                    _ => return Err(TranslateError::Invalid),
                }
            }
        }
        self.output.text.push(':');
        self.alternatives(depth + 1)?;
        self.grow(1, 0)?;
        self.ignores_case = outer_ignores_case;
        if self.copy(")") { Ok(true) } else { Err(TranslateError::Invalid) }
    }

    fn atom(&mut self) -> Result<(), TranslateError> {
        if WORD_BOUNDARIES.iter().any(|token| self.copy(token)) {
            self.output.has_word_boundary = true;
            return self.grow(1, 0);
        }
        if ["^", "$", r"\A", r"\z"].iter().any(|token| self.copy(token)) {
            return self.grow(1, 0);
        }
        if self.copy(".") {
            self.output.is_sequence &= !self.output.sets.is_empty();
            return self.grow(1, 3);
        }
        if self.rest.starts_with(['*', '+', '?', '{']) {
            return Err(TranslateError::Invalid);
        }
        let set = if self.eat("[") {
            self.class()?
        } else if let Some(set) = self.perl_class()? {
            set
        } else {
            let code = self.character()?;
            let mut ranges = Vec::new();
            self.add_range((code, code), &mut ranges)?;
            CharSet::new(ranges)
        };
        self.output.is_sequence &= !self.output.sets.is_empty() || self.output.size.states <= 1;
        self.grow(1, set.ranges().len())?;
        set.write(&mut self.output.text);
        self.output.sets.push(set);
        Ok(())
    }

    /// Translates the repetition operators of the part that began at the size `before`.
    fn repetitions(&mut self, before: PatternSize) -> Result<(), TranslateError> {
        for _ in 0..=REPETITIONS_MAX {
            let start = self.rest;
            let (copies, branches) = if self.eat("{") {
                counted(self.until('}')?).ok_or(TranslateError::Invalid)?
            } else if self.eat("*") || self.eat("+") || self.eat("?") {
                (1, 1)
            } else {
                return Ok(());
            };
            self.eat("?");
            self.output.text.push_str(&start[..start.len() - self.rest.len()]);
            self.output.is_sequence = false;
            let more = copies.saturating_sub(1);
            let size = self.output.size;
            self.grow(
                (size.states - before.states).saturating_mul(more),
                (size.ranges - before.ranges).saturating_mul(more),
            )?;
            self.grow(branches.saturating_add(2), 0)?;
        }
        Err(unsupported("more than three repetition operators in a row"))
    }

    /// A class, from after its `[`.
    fn class(&mut self) -> Result<CharSet, TranslateError> {
        let is_negated = self.eat("^");
        let mut ranges = Vec::new();
        while self.eat("-") {
            ranges.push(('-'.into(), '-'.into()));
        }
        if ranges.is_empty() && self.eat("]") {
            ranges.push((']'.into(), ']'.into()));
        }
        while !self.eat("]") {
            if self.eat("&&") || self.eat("--") || self.eat("~~") {
                return Err(unsupported("an operation on classes (&&, -- or ~~)"));
            } else if self.eat("[") {
                ranges.extend_from_slice(self.posix_class()?.ranges());
            } else if let Some(set) = self.perl_class()? {
                if self.eat_range_dash() {
                    return Err(TranslateError::Invalid);
                }
                ranges.extend_from_slice(set.ranges());
            } else {
                let first = self.character()?;
                let last = if self.eat_range_dash() { self.character()? } else { first };
                self.add_range((first, last), &mut ranges)?;
            }
        }
        Ok(CharSet::new(ranges).negated_if(is_negated))
    }

    fn eat_range_dash(&mut self) -> bool {
        !self.rest.starts_with("-]") && !self.rest.starts_with("--") && self.eat("-")
    }

    /// A class such as `[:alpha:]`, from after its `[`.
    fn posix_class(&mut self) -> Result<CharSet, TranslateError> {
        let has_colon = self.eat(":");
        let is_negated = self.eat("^");
        let class = POSIX_CLASSES.iter().find(|(name, _)| has_colon && self.eat(name));
        let (_, bounds) = class.ok_or_else(|| unsupported("a class inside a class"))?;
        let mut ranges = Vec::new();
        for pair in bounds.chunks(2) {
            self.add_range((pair[0].into(), pair[1].into()), &mut ranges)?;
        }
        Ok(CharSet::new(ranges).negated_if(is_negated))
    }

    /// `\d`, `\s`, `\w` or their negation, if one is next. Each holds all cases of its members.
    fn perl_class(&mut self) -> Result<Option<CharSet>, TranslateError> {
        let [b'\\', letter, ..] = *self.rest.as_bytes() else { return Ok(None) };
        let ranges = match letter.to_ascii_lowercase() {
            b'd' => unicode::DIGIT,
            b's' => unicode::SPACE,
            b'w' => unicode::WORD,
            b'p' => return Err(unsupported(r"a Unicode property (\p)")),
            _ => return Ok(None),
        };
        self.rest = &self.rest[2..];
        charge(self.budget, ranges.len() * WRITTEN_RANGE_BYTES)?;
        Ok(Some(CharSet::new(ranges.to_vec()).negated_if(letter.is_ascii_uppercase())))
    }

    /// The code point of a plain or escaped character.
    fn character(&mut self) -> Result<u32, TranslateError> {
        if !self.eat("\\") {
            return self.next().map(u32::from);
        }
        match self.next()? {
            'a' => Ok(0x07),
            't' => Ok(0x09),
            'n' => Ok(0x0a),
            'v' => Ok(0x0b),
            'f' => Ok(0x0c),
            'r' => Ok(0x0d),
            'x' => self.hexadecimal(2),
            'u' => self.hexadecimal(4),
            'U' => self.hexadecimal(8),
            '0'..='9' | 'A'..='Z' | 'a'..='z' | '<' | '>' | '\u{80}'.. => {
                Err(TranslateError::Invalid)
            }
            escaped => Ok(escaped.into()),
        }
    }

    fn hexadecimal(&mut self, len: usize) -> Result<u32, TranslateError> {
        let digits;
        if self.eat("{") {
            digits = self.until('}')?;
        } else {
            (digits, self.rest) = self.rest.split_at_checked(len).ok_or(TranslateError::Invalid)?;
        }
        match u32::from_str_radix(digits, 16) {
            Ok(code) if !digits.starts_with('+') && char::from_u32(code).is_some() => Ok(code),
            _ => Err(TranslateError::Invalid),
        }
    }

    fn add_range(
        &self,
        range: CharRange,
        ranges: &mut Vec<CharRange>,
    ) -> Result<(), TranslateError> {
        if range.0 > range.1 {
            return Err(TranslateError::Invalid);
        }
        let before = ranges.len();
        ranges.push(range);
        if self.ignores_case {
            self.budget.charge_work(CASE_WORK)?;
            add_other_cases(range, ranges);
        }
        Ok(charge(self.budget, (ranges.len() - before) * WRITTEN_RANGE_BYTES)?)
    }

    fn grow(&mut self, states: usize, ranges: usize) -> Result<(), TranslateError> {
        let size = &mut self.output.size;
        size.states = size.states.saturating_add(states);
        size.ranges = size.ranges.saturating_add(ranges);
        if size.states > PATTERN_STATES_MAX {
            return Err(Error::from(PathError::PatternSize).into());
        }
        Ok(())
    }

    fn next(&mut self) -> Result<char, TranslateError> {
        let next = self.rest.chars().next().ok_or(TranslateError::Invalid)?;
        self.rest = &self.rest[next.len_utf8()..];
        Ok(next)
    }

    fn until(&mut self, end: char) -> Result<&'s str, TranslateError> {
        let (text, rest) = self.rest.split_once(end).ok_or(TranslateError::Invalid)?;
        self.rest = rest;
        Ok(text)
    }

    fn eat(&mut self, token: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(token) else { return false };
        self.rest = rest;
        true
    }

    fn copy(&mut self, token: &str) -> bool {
        let is_next = self.eat(token);
        if is_next {
            self.output.text.push_str(token);
        }
        is_next
    }
}

/// The copies and the branches that `{bounds}` compiles to.
fn counted(bounds: &str) -> Option<(usize, usize)> {
    let count = |text: &str| text.trim().parse::<u32>().ok().map(|count| count as usize);
    match bounds.split_once(',') {
        None => Some((count(bounds)?, 0)),
        Some((min, "")) => Some((count(min)?, 1)),
        Some((min, max)) => Some((count(max)?, count(max)?.checked_sub(count(min)?)?)),
    }
}
