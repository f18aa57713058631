//! Prints values as RedisJSON does.

use std::io;

use serde::Serializer as _;

use crate::budget::{Budget, DEPTH_MAX, Error, ensure};
use crate::node::Node;
use crate::number::Number;
use crate::packed::{self, Decoded, Kind, Sequence};
use crate::records::RecordReader;

/// Output is charged in steps of this size.
const UNCHARGED_BYTES_MAX: usize = 4096;
/// Longer whitespace is inserted last, so a text that exceeds its budget never allocates it.
const DIRECT_WHITESPACE_BYTES_MAX: usize = 512;

/// The options of `JSON.GET`. The default is compact.
#[derive(Clone, Copy, Default, Debug)]
pub struct TextFormat<'a> {
    pub indent: &'a [u8],
    pub newline: &'a [u8],
    /// Follows a colon.
    pub space: &'a [u8],
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum LastToken {
    /// Also the start of the text.
    Name,
    OpeningBracket,
    Value,
}

/// Whitespace that is charged, and not yet written.
struct DeferredWhitespace<'a> {
    /// Its offset in the written text.
    at: usize,
    text: &'a [u8],
    times: usize,
}

/// Writes commas and indentation itself, and charges the text as it grows.
pub struct TextWriter<'a> {
    format: TextFormat<'a>,
    budget: &'a dyn Budget,
    out: Vec<u8>,
    deferred: Vec<DeferredWhitespace<'a>>,
    deferred_bytes: usize,
    charged_bytes: usize,
    depth: usize,
    last: LastToken,
}

/// Escapes a part of a string.
struct Unquoted;

impl serde_json::ser::Formatter for Unquoted {
    fn begin_string<W: ?Sized + io::Write>(&mut self, _: &mut W) -> io::Result<()> {
        Ok(())
    }

    fn end_string<W: ?Sized + io::Write>(&mut self, _: &mut W) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> TextWriter<'a> {
    pub fn new(format: TextFormat<'a>, budget: &'a dyn Budget) -> Self {
        let out = Vec::with_capacity(64);
        TextWriter {
            format,
            budget,
            out,
            deferred: Vec::new(),
            deferred_bytes: 0,
            charged_bytes: 0,
            depth: 0,
            last: LastToken::Name,
        }
    }

    pub fn value(&mut self, node: &Node<'_>) -> Result<(), Error> {
        let packed_bytes = node.packed.len().min(UNCHARGED_BYTES_MAX);
        self.out.reserve(packed_bytes + packed_bytes / 2);
        self.packed(node.reader, node.packed, node.depth.into())
    }

    pub fn number(&mut self, number: Number) -> Result<(), Error> {
        self.begin_token(LastToken::Value)?;
        number.print(&mut self.out);
        Ok(())
    }

    pub fn null(&mut self) -> Result<(), Error> {
        self.literal(b"null")
    }

    pub fn begin_array(&mut self) -> Result<(), Error> {
        self.open(b'[')
    }

    pub fn end_array(&mut self) -> Result<(), Error> {
        self.close(b']')
    }

    pub fn begin_object(&mut self) -> Result<(), Error> {
        self.open(b'{')
    }

    pub fn end_object(&mut self) -> Result<(), Error> {
        self.close(b'}')
    }

    /// Starts a member. One value must follow.
    pub fn name(&mut self, name: &str) -> Result<(), Error> {
        self.begin_token(LastToken::Name)?;
        self.out.push(b'"');
        self.escape(name)?;
        self.out.push(b'"');
        self.colon()
    }

    pub fn finish(mut self) -> Result<Vec<u8>, Error> {
        let total = self.out.len() + self.deferred_bytes;
        self.budget.charge_output(total.saturating_sub(self.charged_bytes))?;
        if self.deferred_bytes > 0 {
            self.insert_deferred();
        }
        Ok(self.out)
    }

    /// Works from the end, so that each byte moves once.
    fn insert_deferred(&mut self) {
        let mut end = self.out.len();
        let mut shift = self.deferred_bytes;
        self.out.resize(end + shift, 0);
        for &DeferredWhitespace { at, text, times } in self.deferred.iter().rev() {
            self.out.copy_within(at..end, at + shift);
            for _ in 0..times {
                shift -= text.len();
                self.out[at + shift..][..text.len()].copy_from_slice(text);
            }
            end = at;
        }
    }

    /// `depth` counts the containers around the value in its document.
    fn packed(
        &mut self,
        reader: RecordReader<'_>,
        value: &[u8],
        depth: usize,
    ) -> Result<(), Error> {
        let sequence = match packed::decode(value)? {
            Decoded::Null => return self.null(),
            Decoded::Bool(value) => return self.literal(if value { b"true" } else { b"false" }),
            Decoded::Number(number) => return self.number(number),
            Decoded::Sequence(sequence) => sequence,
        };
        if sequence.kind == Kind::String {
            return self.string(reader, sequence, LastToken::Value);
        }
        ensure(depth < DEPTH_MAX)?;
        let is_object = sequence.kind == Kind::Object;
        self.open(if is_object { b'{' } else { b'[' })?;
        let mut entries = sequence.cursor(reader);
        while let Some(entry) = entries.next_entry()? {
            if is_object {
                let name = packed::decode_as(entry.name, Kind::String)?.ok_or(Error::Damaged)?;
                self.string(reader, name, LastToken::Name)?;
                self.colon()?;
            }
            self.packed(reader, entry.value, depth + 1)?;
        }
        self.close(if is_object { b'}' } else { b']' })
    }

    fn string(
        &mut self,
        reader: RecordReader<'_>,
        string: Sequence<'_>,
        token: LastToken,
    ) -> Result<(), Error> {
        self.begin_token(token)?;
        self.out.push(b'"');
        if let packed::Contents::Inline(text) = string.contents {
            self.escape(packed::utf8(text)?)?;
        } else {
            let mut chunks = string.cursor(reader);
            while let Some(chunk) = chunks.next_chunk()? {
                self.escape(packed::utf8(chunk)?)?;
            }
        }
        self.out.push(b'"');
        Ok(())
    }

    fn escape(&mut self, mut text: &str) -> Result<(), Error> {
        while !text.is_empty() {
            let (part, rest) = text.split_at(text.floor_char_boundary(UNCHARGED_BYTES_MAX));
            self.charge(part.len())?;
            let mut serializer = serde_json::Serializer::with_formatter(&mut self.out, Unquoted);
            serializer.serialize_str(part).expect("a vector accepts every write");
            text = rest;
        }
        Ok(())
    }

    fn literal(&mut self, text: &[u8]) -> Result<(), Error> {
        self.begin_token(LastToken::Value)?;
        self.out.extend_from_slice(text);
        Ok(())
    }

    fn open(&mut self, bracket: u8) -> Result<(), Error> {
        self.begin_token(LastToken::OpeningBracket)?;
        self.depth += 1;
        self.out.push(bracket);
        Ok(())
    }

    fn close(&mut self, bracket: u8) -> Result<(), Error> {
        self.depth = self.depth.saturating_sub(1);
        if std::mem::replace(&mut self.last, LastToken::Value) == LastToken::Value {
            self.new_line()?;
        }
        self.out.push(bracket);
        Ok(())
    }

    fn colon(&mut self) -> Result<(), Error> {
        self.out.push(b':');
        self.whitespace(self.format.space, 1)
    }

    fn begin_token(&mut self, token: LastToken) -> Result<(), Error> {
        match std::mem::replace(&mut self.last, token) {
            LastToken::Name => return Ok(()),
            LastToken::Value => self.out.push(b','),
            LastToken::OpeningBracket => {}
        }
        self.charge(0)?;
        self.new_line()
    }

    #[inline]
    fn new_line(&mut self) -> Result<(), Error> {
        self.whitespace(self.format.newline, 1)?;
        self.whitespace(self.format.indent, self.depth)
    }

    #[inline]
    fn whitespace(&mut self, text: &'a [u8], times: usize) -> Result<(), Error> {
        if text.is_empty() {
            return Ok(());
        }
        let bytes = text.len() * times;
        self.charge(bytes)?;
        if bytes > DIRECT_WHITESPACE_BYTES_MAX {
            self.deferred.push(DeferredWhitespace { at: self.out.len(), text, times });
            self.deferred_bytes += bytes;
        } else {
            (0..times).for_each(|_| self.out.extend_from_slice(text));
        }
        Ok(())
    }

    /// Charges the text so far and `coming_bytes`, once they make up a step.
    #[inline]
    fn charge(&mut self, coming_bytes: usize) -> Result<(), Error> {
        let total = self.out.len() + self.deferred_bytes + coming_bytes;
        if total > self.charged_bytes + UNCHARGED_BYTES_MAX {
            self.budget.charge_output(total - self.charged_bytes)?;
            self.charged_bytes = total;
        }
        Ok(())
    }
}

impl Node<'_> {
    /// The compact text.
    pub fn to_text(&self) -> Result<Vec<u8>, Error> {
        let mut writer = TextWriter::new(TextFormat::default(), self.budget());
        writer.value(self)?;
        writer.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FixedBudget, Unlimited, Value};

    #[test]
    fn long_whitespace_is_allocated_only_after_the_whole_text_is_charged() {
        let value = Value::parse(br#"{"a":[1,[]],"b":2}"#).unwrap();
        // One indent is written at once, and two are deferred.
        let indent = "<>".repeat(200);
        let newline = "/|".repeat(5_000);
        let expected = r#"{NI"a":_[NII1,NII[]NI],NI"b":_2N}"#;
        let expected = expected.replace('I', &indent).replace('N', &newline).into_bytes();
        let format =
            TextFormat { indent: indent.as_bytes(), newline: newline.as_bytes(), space: b"_" };
        let print = |bytes_max| {
            let budget = FixedBudget::new(bytes_max);
            let mut writer = TextWriter::new(format, &budget);
            let written = writer.value(&value.node(&Unlimited));
            assert!(writer.out.capacity() < newline.len());
            written.and_then(|()| writer.finish())
        };
        assert_eq!(print(expected.len() - 1), Err(Error::OverBudget));
        assert_eq!(print(expected.len()), Ok(expected));
    }
}
