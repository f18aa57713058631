//! An incremental parser of RESP requests.
//!
//! A request is an array of bulk strings or an inline command
//! (<https://redis.io/docs/latest/develop/reference/protocol-spec/>, "Sending commands"). It never nests. Every count
//! and length is checked against its limit before it is used, and no byte is scanned twice.
//!
//! A request that exceeds a raftcache limit is skipped as it arrives, without buffering, and returned as
//! [`Parsed::Refused`]; later requests are served. A request that Redis would reject too closes the connection
//! ([`ProtocolError`]).

use bytes::{Buf, Bytes, BytesMut};
use smallvec::SmallVec;

use super::line;
use crate::section;
use crate::text::units::size;
use crate::types::commands::fields::Limits;

/// Longest argument that Redis accepts (`proto-max-bulk-len`), bytes. A longer announced length closes the connection.
const BULK_BYTES_MAX: usize = 1 << 29;
/// Most arguments that Redis accepts; more close the connection.
const ARGUMENTS_MAX: usize = i32::MAX as usize;
/// Most arguments that get memory before they arrive.
const ARGUMENTS_RESERVED_MAX: usize = 8;
/// Bytes that are kept of the name of a refused command.
const NAME_BYTES_MAX: usize = 64;

section! {
    /// Limits on one RESP command: section `resp.command`.
    #[derive(Copy)]
    pub struct ParserLimits {
        /// Arguments, including the command name. 0 means one for each 64 bytes of `limits.request_max`.
        arguments_max: usize = 0, 0..=1 << 24;
        /// Size of one argument. `0B` means `limits.value_max`, and at least 4 MiB.
        #[serde(with = "size")]
        bulk_max: usize = 0, 0..=BULK_BYTES_MAX;
        /// Size of all arguments. At least `resp.command.bulk_max`. `0B` means `limits.request_max`, and at least 16 MiB.
        #[serde(with = "size")]
        request_max: usize = 0, 0..=1 << 30;
        /// Size of an inline command, and of the line with the argument count.
        #[serde(with = "size")]
        inline_max: usize = 64 << 10, 64..=1 << 20;
    }
}

impl ParserLimits {
    /// These settings, with each 0 replaced by what follows from the limits in force.
    pub fn following(self, limits: &Limits) -> Self {
        let or = |setting: usize, following: usize| if setting == 0 { following } else { setting };
        let bulk_max = or(self.bulk_max, limits.value_max.max(4 << 20));
        ParserLimits {
            arguments_max: or(self.arguments_max, limits.arguments_max()),
            bulk_max,
            request_max: or(self.request_max, limits.request_max.max(16 << 20).max(bulk_max)),
            ..self
        }
    }
}

/// The arguments of a command. Those of `GET` and of a plain `SET` need no allocation.
pub type Arguments = SmallVec<Bytes, 3>;

/// One parsed request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Parsed {
    /// The arguments of a command, starting with its name; never empty.
    Arguments(Arguments),
    /// A command that exceeds a raftcache limit; its arguments were dropped.
    Refused(OverLimit),
}

impl Parsed {
    /// Bytes of the arguments.
    pub fn bytes(&self) -> usize {
        match self {
            Parsed::Arguments(words) => words.iter().map(Bytes::len).sum(),
            Parsed::Refused(_) => 0,
        }
    }
}

/// The limit that a command exceeds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OverLimit {
    /// More arguments than `arguments_max`.
    ArgumentCount { count: usize },
    /// One argument is longer than `bulk_max`.
    ArgumentSize {
        /// A prefix of the command's name; empty if the name itself is too long.
        command: Bytes,
        /// Index of the argument; 0 is the name.
        at: usize,
        bytes: usize,
    },
    /// The arguments together exceed `request_max`.
    RequestSize,
    /// The node had no spare memory for the command.
    Memory,
}

/// The client violates the protocol. The parser cannot find the next request, so the connection is closed. The texts
/// are those of Redis 7.0 (`networking.c`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProtocolError {
    /// The argument count is not a number, or too large.
    #[error("invalid multibulk length")]
    ArgumentCount,
    /// An argument's length is not a number, or too large.
    #[error("invalid bulk length")]
    ArgumentLength,
    /// The line with the argument count is too long.
    #[error("too big mbulk count string")]
    CountLine,
    /// The line with an argument's length is too long.
    #[error("too big bulk count string")]
    LengthLine,
    /// An argument starts with a byte other than `$`.
    #[error("expected '$', got '{}'", char::from(*.0))]
    NotBulk(u8),
    /// An inline command is too long.
    #[error("too big inline request")]
    LineTooLong,
    /// A quote is not closed.
    #[error("unbalanced quotes in request")]
    Quotes,
}

impl ProtocolError {
    /// The error reply.
    pub fn reply(&self) -> String {
        format!("ERR Protocol error: {self}")
    }
}

/// The parser state of one connection.
#[derive(Debug)]
pub struct Parser {
    limits: ParserLimits,
    /// Arguments that the current request still lacks; 0 between requests.
    missing: usize,
    /// Length of the next argument, once that was read.
    length: Option<usize>,
    /// The arguments read so far. Invariant: empty between requests and while a request is refused.
    arguments: Arguments,
    /// Bytes of `arguments`, plus `length`. Invariant: at most `request_max`.
    bytes: usize,
    /// Why the current request is skipped.
    refused: Option<OverLimit>,
    /// Bytes still to skip of the current argument and its line break.
    skip_bytes: usize,
    /// Length of the input's prefix that is known to have no line break.
    searched: usize,
}

/// The result of parsing one element.
enum Progress<T> {
    Complete(T),
    /// More must be read.
    Incomplete,
}

impl Parser {
    pub fn new(limits: ParserLimits) -> Self {
        Parser {
            limits: limits.following(&Limits::small()),
            missing: 0,
            length: None,
            arguments: Arguments::new(),
            bytes: 0,
            refused: None,
            skip_bytes: 0,
            searched: 0,
        }
    }

    /// Changes the limits, also for the rest of the current request.
    pub fn follow(&mut self, settings: ParserLimits, limits: &Limits) {
        self.limits = settings.following(limits);
    }

    /// The length of the argument that is arriving, or 0.
    #[inline]
    pub fn awaited_bytes(&self) -> usize {
        self.length.unwrap_or(0)
    }

    /// Complete arguments of the current request.
    pub fn argument_count(&self) -> usize {
        self.arguments.len()
    }

    /// Skips the rest of the current request, and returns it as `OverLimit::Memory`.
    pub fn abandon(&mut self) {
        if self.missing > 0 && self.refused.is_none() {
            self.skip_bytes = self.length.take().map_or(0, |length| length + 2);
            self.refuse(OverLimit::Memory);
        }
    }

    /// Bytes that the current request holds outside the input buffer.
    #[inline]
    pub fn held_bytes(&self) -> usize {
        // The next argument's announced length is not held yet: its bytes so far are in the input buffer.
        let announced = self.length.unwrap_or(0);
        self.bytes - announced + self.arguments.len() * size_of::<Bytes>()
    }

    /// Bytes that the current request has announced or sent outside the input buffer; `usize::MAX` while it is skipped.
    pub fn announced_bytes(&self) -> usize {
        if self.refused.is_some() {
            usize::MAX
        } else {
            self.held_bytes() + self.length.unwrap_or(0)
        }
    }

    /// Whether the parser is between requests, with no array partly read.
    #[inline]
    pub fn is_between_requests(&self) -> bool {
        self.missing == 0
    }

    /// Takes the next whole request out of `input`; `None` if more must be read first. The arguments
    /// share the memory of the input.
    ///
    /// # Errors
    /// If the input violates the protocol. The parser must not be used afterwards.
    pub fn next(&mut self, input: &mut BytesMut) -> Result<Option<Parsed>, ProtocolError> {
        loop {
            if self.missing > 0 {
                return self.next_arguments(input);
            }
            match input.first() {
                None => return Ok(None),
                Some(b'*') => match self.begin(input)? {
                    Progress::Complete(()) => {}
                    Progress::Incomplete => return Ok(None),
                },
                Some(_) => match self.next_line(input)? {
                    Progress::Complete(words) if words.is_empty() => {}
                    Progress::Complete(words) => return Ok(Some(self.inline_request(words))),
                    Progress::Incomplete => return Ok(None),
                },
            }
        }
    }

    /// Reads the argument count. A count of 0 or less is an empty request, which Redis skips.
    fn begin(&mut self, input: &mut BytesMut) -> Result<Progress<()>, ProtocolError> {
        let Some(line) = self.take_number(input, ProtocolError::CountLine)? else {
            return Ok(Progress::Incomplete);
        };
        let count = line.ok_or(ProtocolError::ArgumentCount)?;
        if count > 0 {
            let count = usize::try_from(count).ok().filter(|count| *count <= ARGUMENTS_MAX);
            let count = count.ok_or(ProtocolError::ArgumentCount)?;
            if count > self.limits.arguments_max {
                self.refuse(OverLimit::ArgumentCount { count });
            }
            self.missing = count;
            if count > Arguments::inline_size() && count <= ARGUMENTS_RESERVED_MAX {
                self.arguments.reserve_exact(count);
            }
        }
        Ok(Progress::Complete(()))
    }

    fn next_arguments(&mut self, input: &mut BytesMut) -> Result<Option<Parsed>, ProtocolError> {
        while self.missing > 0 {
            if self.skip_bytes > 0 {
                let skipped = self.skip_bytes.min(input.len());
                input.advance(skipped);
                self.skip_bytes -= skipped;
                if self.skip_bytes > 0 {
                    return Ok(None);
                }
                self.missing -= 1;
                continue;
            }
            let length = match self.length {
                Some(length) => length,
                None => match self.next_length(input)? {
                    Progress::Complete(length) => length,
                    Progress::Incomplete => return Ok(None),
                },
            };
            // The line break after the argument is not checked, as in Redis.
            if self.refused.is_some() {
                (self.length, self.skip_bytes) = (None, length + 2);
                continue;
            }
            if input.len() < length + 2 {
                return Ok(None);
            }
            let mut argument = input.split_to(length + 2);
            argument.truncate(length);
            self.arguments.push(argument.freeze());
            self.length = None;
            self.missing -= 1;
        }
        self.bytes = 0;
        Ok(Some(match self.refused.take() {
            Some(refusal) => Parsed::Refused(refusal),
            None => Parsed::Arguments(std::mem::take(&mut self.arguments)),
        }))
    }

    /// Drops the arguments of the current request.
    fn refuse(&mut self, refusal: OverLimit) {
        (self.arguments, self.bytes) = (Arguments::new(), 0);
        self.refused = Some(refusal);
    }

    /// Reads how long the next argument is.
    fn next_length(&mut self, input: &mut BytesMut) -> Result<Progress<usize>, ProtocolError> {
        match input.first() {
            None => return Ok(Progress::Incomplete),
            Some(b'$') => {}
            Some(other) => {
                // Redis reads the whole line before it looks at its first byte.
                return match find(input, b'\r', &mut self.searched) {
                    Some(_) => Err(ProtocolError::NotBulk(*other)),
                    None if input.len() > self.limits.inline_max => Err(ProtocolError::LengthLine),
                    None => Ok(Progress::Incomplete),
                };
            }
        }
        let Some(line) = self.take_number(input, ProtocolError::LengthLine)? else {
            return Ok(Progress::Incomplete);
        };
        let length = line.and_then(|length| usize::try_from(length).ok());
        let length = length.filter(|length| *length <= BULK_BYTES_MAX);
        let length = length.ok_or(ProtocolError::ArgumentLength)?;
        if self.refused.is_some() {
            return Ok(Progress::Complete(length));
        }
        self.bytes = self.bytes.saturating_add(length);
        if length > self.limits.bulk_max {
            let name = self.arguments.first().map_or(&[][..], |name| name);
            let command = Bytes::copy_from_slice(&name[..name.len().min(NAME_BYTES_MAX)]);
            self.refuse(OverLimit::ArgumentSize {
                command,
                at: self.arguments.len(),
                bytes: length,
            });
        } else if self.bytes > self.limits.request_max {
            self.refuse(OverLimit::RequestSize);
        } else {
            self.length = Some(length);
        }
        Ok(Progress::Complete(length))
    }

    /// Consumes a line and parses the number after its first byte: `None` if the line is incomplete, `Some(None)` if it
    /// is not a number. An incomplete line longer than `inline_max` fails with `too_long`.
    #[inline(always)]
    fn take_number(
        &mut self,
        input: &mut BytesMut,
        too_long: ProtocolError,
    ) -> Result<Option<Option<i64>>, ProtocolError> {
        let digit = |byte: u8| i64::from(byte - b'0');
        // Nearly all counts and lengths are this short.
        let (number, line_bytes) = match input[..] {
            [_, a @ b'0'..=b'9', b'\r', _, ..] => (digit(a), 4),
            [_, a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', _, ..] => (10 * digit(a) + digit(b), 5),
            [_, a @ b'1'..=b'9', b @ b'0'..=b'9', c @ b'0'..=b'9', b'\r', _, ..] => {
                (100 * digit(a) + 10 * digit(b) + digit(c), 6)
            }
            _ => return self.take_any_number(input, too_long),
        };
        input.advance(line_bytes);
        self.searched = 0;
        Ok(Some(Some(number)))
    }

    fn take_any_number(
        &mut self,
        input: &mut BytesMut,
        too_long: ProtocolError,
    ) -> Result<Option<Option<i64>>, ProtocolError> {
        let found = find(input, b'\r', &mut self.searched);
        let Some(end) = found.filter(|end| input.len() >= end + 2) else {
            return match input.len() > self.limits.inline_max {
                true => Err(too_long),
                false => Ok(None),
            };
        };
        let digits = input.get(1..end).unwrap_or_default();
        let number = number(digits);
        input.advance(end + 2);
        self.searched = 0;
        Ok(Some(number))
    }

    fn next_line(&mut self, input: &mut BytesMut) -> Result<Progress<Vec<Bytes>>, ProtocolError> {
        let Some(end) = find(input, b'\n', &mut self.searched) else {
            return match input.len() > self.limits.inline_max {
                true => Err(ProtocolError::LineTooLong),
                false => Ok(Progress::Incomplete),
            };
        };
        if end > self.limits.inline_max {
            return Err(ProtocolError::LineTooLong);
        }
        let line = input.split_to(end);
        input.advance(1);
        self.searched = 0;
        let line = line.strip_suffix(b"\r").unwrap_or(&line);
        line::split(line).map(Progress::Complete).ok_or(ProtocolError::Quotes)
    }

    fn inline_request(&self, words: Vec<Bytes>) -> Parsed {
        match words.len() {
            count if count > self.limits.arguments_max => {
                Parsed::Refused(OverLimit::ArgumentCount { count })
            }
            _ => Parsed::Arguments(words.into()),
        }
    }
}

/// The index of `byte` in `input`; the first `searched` bytes are known not to match.
fn find(input: &[u8], byte: u8, searched: &mut usize) -> Option<usize> {
    let begin = (*searched).min(input.len());
    let found = input[begin..].iter().position(|b| *b == byte).map(|at| begin + at);
    *searched = found.unwrap_or(input.len());
    found
}

/// Parses an integer as Redis does (`string2ll`): no plus, no leading zeros, no spaces.
fn number(digits: &[u8]) -> Option<i64> {
    let unsigned = digits.strip_prefix(b"-").unwrap_or(digits);
    match unsigned {
        [b'0'] => return (digits.len() == 1).then_some(0),
        [b'1'..=b'9', ..] if unsigned.len() <= 19 => {}
        _ => return None,
    }
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests;
