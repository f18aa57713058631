//! Bytes of a client -> requests, piece by piece, as they arrive.
//!
//! A request is an array of bulk strings or a line of words
//! (<https://redis.io/docs/latest/develop/reference/protocol-spec/>, "Sending commands"). It never
//! nests. Every number of the client is held against its limit before anything follows from it; what
//! has been read once is not read again when more arrives.
//!
//! A request that is past a limit of ours is passed over as it arrives, without being kept, and given as
//! [`Parsed::Refused`]: what follows it is served. One that Redis does not understand either ends the
//! connection ([`ProtocolError`]).

use bytes::{Buf, Bytes, BytesMut};

use super::line;
use crate::section;
use crate::types::units::size;

/// Longest argument that Redis takes (`proto-max-bulk-len`), bytes. One that is announced to be longer ends
/// the connection.
const BULK_BYTES_MAX: usize = 1 << 29;
/// Most arguments that Redis takes; more end the connection.
const ARGUMENTS_MAX: usize = i32::MAX as usize;
/// Most of the name of a refused command that is kept, bytes.
const NAME_BYTES_MAX: usize = 64;

section! {
    /// What one command of Redis may take: section `resp.command`.
    #[derive(Copy)]
    pub struct RequestLimits {
        /// Arguments, the name of the command among them.
        arguments_max: usize = 64 * 1024, 1..=1 << 20;
        /// One argument.
        #[serde(with = "size")]
        bulk_max: usize = 4 << 20, 1..=BULK_BYTES_MAX;
        /// All arguments together.
        #[serde(with = "size")]
        request_max: usize = 16 << 20, 1..=1 << 29;
        /// A command that is written as a line, and the line that says how many arguments follow.
        #[serde(with = "size")]
        inline_max: usize = 64 << 10, 64..=1 << 20;
    }
}

/// What a client asked for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Parsed {
    /// The words of a command, at least one.
    Words(Vec<Bytes>),
    /// A command that is past a limit of ours; nothing of it was kept.
    Refused(OverLimit),
}

impl Parsed {
    /// Bytes of its words.
    pub fn bytes(&self) -> usize {
        match self {
            Parsed::Words(words) => words.iter().map(Bytes::len).sum(),
            Parsed::Refused(_) => 0,
        }
    }
}

/// The limit that a command is past.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OverLimit {
    /// It has more words than `arguments_max`.
    Words {
        /// So many.
        count: usize,
    },
    /// One word is longer than `bulk_max`.
    Word {
        /// The beginning of the command's name; empty if that is the word.
        command: Bytes,
        /// Place of the word; 0 is the name.
        at: usize,
        /// Its length.
        bytes: usize,
    },
    /// Its words take more than `request_max` together.
    Together,
}

/// The client does not speak the protocol. Nothing that follows can be told apart, so the connection ends.
/// The texts are those of Redis 7.0 (`networking.c`).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProtocolError {
    /// How many arguments follow is no number, or too many.
    #[error("invalid multibulk length")]
    ArgumentCount,
    /// How long an argument is is no number, or too long.
    #[error("invalid bulk length")]
    ArgumentLength,
    /// The line that says how many arguments follow is too long.
    #[error("too big mbulk count string")]
    CountLine,
    /// The line that says how long an argument is is too long.
    #[error("too big bulk count string")]
    LengthLine,
    /// An argument begins with another byte.
    #[error("expected '$', got '{}'", char::from(*.0))]
    NotBulk(u8),
    /// A line of words is too long.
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

/// Takes requests out of what was read.
#[derive(Debug)]
pub struct Parser {
    limits: RequestLimits,
    /// Arguments that the request under way still lacks; 0 between requests.
    missing: usize,
    /// Length of the next argument, once that was read.
    length: Option<usize>,
    /// Those it has. Invariant: empty if nothing is missing, or the request is refused.
    arguments: Vec<Bytes>,
    /// Their bytes and `length`. Invariant: at most `request_max`.
    bytes: usize,
    /// Why the request under way is passed over.
    refused: Option<OverLimit>,
    /// Bytes of its present argument, and of the line break behind it, that are still to be passed over.
    pass_over: usize,
    /// Bytes at the beginning of the input that have no line break.
    searched: usize,
}

/// What parsing one piece came to.
enum Piece<T> {
    Whole(T),
    /// More must be read.
    Half,
}

impl Parser {
    /// A parser at the beginning of a connection.
    pub fn new(limits: RequestLimits) -> Self {
        Parser {
            limits,
            missing: 0,
            length: None,
            arguments: Vec::new(),
            bytes: 0,
            refused: None,
            pass_over: 0,
            searched: 0,
        }
    }

    /// Bytes that the request under way holds beside the input.
    pub fn held_bytes(&self) -> usize {
        // What an argument is announced to take is not held: what was read of it is in the input.
        let announced = self.length.unwrap_or(0);
        self.bytes - announced + self.arguments.len() * size_of::<Bytes>()
    }

    /// Whether no array of arguments is under way.
    pub fn is_between(&self) -> bool {
        self.missing == 0
    }

    /// Takes the next whole request out of `input`; `None` if more must be read first. The arguments
    /// share the memory of the input.
    ///
    /// # Errors
    /// If it is none; then nothing more may be asked.
    pub fn next(&mut self, input: &mut BytesMut) -> Result<Option<Parsed>, ProtocolError> {
        loop {
            if self.missing > 0 {
                return self.next_arguments(input);
            }
            match input.first() {
                None => return Ok(None),
                Some(b'*') => match self.begin(input)? {
                    Piece::Whole(()) => {}
                    Piece::Half => return Ok(None),
                },
                Some(_) => match self.next_line(input)? {
                    Piece::Whole(words) if words.is_empty() => {}
                    Piece::Whole(words) => return Ok(Some(self.of_line(words))),
                    Piece::Half => return Ok(None),
                },
            }
        }
    }

    /// Reads how many arguments follow. None, or fewer, is an empty request, which Redis skips.
    fn begin(&mut self, input: &mut BytesMut) -> Result<Piece<()>, ProtocolError> {
        let Some(line) = self.take_number(input, ProtocolError::CountLine)? else {
            return Ok(Piece::Half);
        };
        let count = line.ok_or(ProtocolError::ArgumentCount)?;
        if count > 0 {
            let count = usize::try_from(count).ok().filter(|count| *count <= ARGUMENTS_MAX);
            let count = count.ok_or(ProtocolError::ArgumentCount)?;
            if count > self.limits.arguments_max {
                self.refuse(OverLimit::Words { count });
            }
            self.missing = count;
        }
        Ok(Piece::Whole(()))
    }

    fn next_arguments(&mut self, input: &mut BytesMut) -> Result<Option<Parsed>, ProtocolError> {
        while self.missing > 0 {
            if self.pass_over > 0 {
                let passed = self.pass_over.min(input.len());
                input.advance(passed);
                self.pass_over -= passed;
                if self.pass_over > 0 {
                    return Ok(None);
                }
                self.missing -= 1;
                continue;
            }
            let length = match self.length {
                Some(length) => length,
                None => match self.next_length(input)? {
                    Piece::Whole(length) => length,
                    Piece::Half => return Ok(None),
                },
            };
            // The line break behind it is not looked at, as in Redis.
            if self.refused.is_some() {
                (self.length, self.pass_over) = (None, length + 2);
                continue;
            }
            if input.len() < length + 2 {
                return Ok(None);
            }
            self.arguments.push(input.split_to(length).freeze());
            input.advance(2);
            self.length = None;
            self.missing -= 1;
        }
        self.bytes = 0;
        Ok(Some(match self.refused.take() {
            Some(refusal) => Parsed::Refused(refusal),
            None => Parsed::Words(std::mem::take(&mut self.arguments)),
        }))
    }

    /// Keeps nothing of the request under way.
    fn refuse(&mut self, refusal: OverLimit) {
        (self.arguments, self.bytes) = (Vec::new(), 0);
        self.refused = Some(refusal);
    }

    /// Reads how long the next argument is.
    fn next_length(&mut self, input: &mut BytesMut) -> Result<Piece<usize>, ProtocolError> {
        match input.first() {
            None => return Ok(Piece::Half),
            Some(b'$') => {}
            Some(other) => {
                // Redis reads the whole line before it looks at its first byte.
                return match find(input, b'\r', &mut self.searched) {
                    Some(_) => Err(ProtocolError::NotBulk(*other)),
                    None if input.len() > self.limits.inline_max => Err(ProtocolError::LengthLine),
                    None => Ok(Piece::Half),
                };
            }
        }
        let Some(line) = self.take_number(input, ProtocolError::LengthLine)? else {
            return Ok(Piece::Half);
        };
        let length = line.and_then(|length| usize::try_from(length).ok());
        let length = length.filter(|length| *length <= BULK_BYTES_MAX);
        let length = length.ok_or(ProtocolError::ArgumentLength)?;
        if self.refused.is_some() {
            return Ok(Piece::Whole(length));
        }
        self.bytes = self.bytes.saturating_add(length);
        if length > self.limits.bulk_max {
            let name = self.arguments.first().map_or(&[][..], |name| name);
            let command = Bytes::copy_from_slice(&name[..name.len().min(NAME_BYTES_MAX)]);
            self.refuse(OverLimit::Word { command, at: self.arguments.len(), bytes: length });
        } else if self.bytes > self.limits.request_max {
            self.refuse(OverLimit::Together);
        } else {
            self.length = Some(length);
        }
        Ok(Piece::Whole(length))
    }

    /// Takes a line off the input and reads the number behind its first byte: `None` before the line
    /// is whole, `Some(None)` if it is no number. A line that is longer than `too_long` allows fails.
    fn take_number(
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

    fn next_line(&mut self, input: &mut BytesMut) -> Result<Piece<Vec<Bytes>>, ProtocolError> {
        let Some(end) = find(input, b'\n', &mut self.searched) else {
            return match input.len() > self.limits.inline_max {
                true => Err(ProtocolError::LineTooLong),
                false => Ok(Piece::Half),
            };
        };
        if end > self.limits.inline_max {
            return Err(ProtocolError::LineTooLong);
        }
        let line = input.split_to(end);
        input.advance(1);
        self.searched = 0;
        let line = line.strip_suffix(b"\r").unwrap_or(&line);
        line::split(line).map(Piece::Whole).ok_or(ProtocolError::Quotes)
    }

    fn of_line(&self, words: Vec<Bytes>) -> Parsed {
        match words.len() {
            count if count > self.limits.arguments_max => {
                Parsed::Refused(OverLimit::Words { count })
            }
            _ => Parsed::Words(words),
        }
    }
}

/// Where `byte` stands in `input`; the first `searched` bytes are known not to be it.
fn find(input: &[u8], byte: u8, searched: &mut usize) -> Option<usize> {
    let begin = (*searched).min(input.len());
    let found = input[begin..].iter().position(|b| *b == byte).map(|at| begin + at);
    *searched = found.unwrap_or(input.len());
    found
}

/// A whole number as Redis reads it (`string2ll`): no plus, no leading zeros, no spaces.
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
