//! Text to the packed form, without a tree in between.

use std::fmt;

use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

use crate::budget::{DEPTH_MAX, Error};
use crate::number::Number;
use crate::packed::{self, Contents, Decoded, Kind, OpenContainer, Sequence, take_value};

/// Keeps the packed form below 4 GiB. No request is as long.
const TEXT_BYTES_MAX: usize = 3 << 29;

/// Returns the packed value, all inline, and its depth.
pub fn parse(text: &[u8]) -> Result<(Vec<u8>, usize), Error> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(Error::Syntax(
            format!("JSON text is longer than {TEXT_BYTES_MAX} bytes").into(),
        ));
    }
    let mut packer = Packer { out: Vec::with_capacity(text.len() + 32), ..Packer::default() };
    let mut deserializer = serde_json::Deserializer::from_slice(text);
    // Its own limit is one less than `DEPTH_MAX`.
    deserializer.disable_recursion_limit();
    let parsed = packer.deserialize(&mut deserializer).and_then(|()| deserializer.end());
    parsed.map_err(|error| Error::Syntax(error.to_string().into()))?;
    if !packer.may_have_duplicates {
        return Ok((packer.out, packer.depth_max));
    }
    drop(packer.name_hashes);
    let mut out = Vec::with_capacity(packer.out.len());
    let depth = copy_without_duplicates(&packer.out, &mut out)?;
    Ok((out, depth))
}

#[derive(Default)]
struct Packer {
    out: Vec<u8>,
    depth: usize,
    depth_max: usize,
    /// The hashes of the member names in all open objects.
    name_hashes: SmallVec<u64, 16>,
    may_have_duplicates: bool,
}

impl Packer {
    fn open(&mut self, kind: Kind) -> Result<OpenContainer, Error> {
        if self.depth == DEPTH_MAX {
            return Err(Error::TooDeep);
        }
        self.depth += 1;
        self.depth_max = self.depth_max.max(self.depth);
        Ok(OpenContainer::new(&mut self.out, kind))
    }

    fn close(&mut self, container: OpenContainer, len: usize) {
        self.depth -= 1;
        container.close(&mut self.out, len);
    }
}

impl<'de> DeserializeSeed<'de> for &mut Packer {
    type Value = ();

    fn deserialize<D: de::Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Packer {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        self.out.push(packed::NULL);
        Ok(())
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        self.out.push(packed::bool_tag(value));
        Ok(())
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        packed::put_number(&mut self.out, value.into());
        Ok(())
    }

    fn visit_u64<E>(self, value: u64) -> Result<(), E> {
        packed::put_number(&mut self.out, value.into());
        Ok(())
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        packed::put_number(&mut self.out, Number::Float(value));
        Ok(())
    }

    fn visit_str<E>(self, value: &str) -> Result<(), E> {
        packed::put_string(&mut self.out, value.as_bytes());
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        let array = self.open(Kind::Array).map_err(de::Error::custom)?;
        let mut len = 0;
        while elements.next_element_seed(&mut *self)?.is_some() {
            len += 1;
        }
        self.close(array, len);
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<(), A::Error> {
        let object = self.open(Kind::Object).map_err(de::Error::custom)?;
        let first = self.name_hashes.len();
        let mut name_start = self.out.len();
        while members.next_key_seed(&mut *self)?.is_some() {
            self.name_hashes.push(xxh3_64(&self.out[name_start..]));
            members.next_value_seed(&mut *self)?;
            name_start = self.out.len();
        }
        let hashes = &mut self.name_hashes[first..];
        let len = hashes.len();
        hashes.sort_unstable();
        self.may_have_duplicates |= hashes.windows(2).any(|pair| pair[0] == pair[1]);
        self.name_hashes.truncate(first);
        self.close(object, len);
        Ok(())
    }
}

/// A repeated name keeps its first position and its last value, as in RedisJSON. Returns the depth of the copy.
fn copy_without_duplicates(value: &[u8], out: &mut Vec<u8>) -> Result<usize, Error> {
    let Decoded::Sequence(Sequence {
        kind: kind @ (Kind::Array | Kind::Object),
        mut len,
        contents: Contents::Inline(mut entries),
    }) = packed::decode(value)?
    else {
        out.extend_from_slice(value);
        return Ok(0);
    };
    let container = OpenContainer::new(out, kind);
    let mut depth = 0;
    if kind == Kind::Array {
        for _ in 0..len {
            depth = depth.max(copy_without_duplicates(take_value(&mut entries)?, out)?);
        }
    } else {
        let members = distinct_members(entries, len)?;
        len = members.len();
        for (_, last) in members {
            let mut member = &entries[last as usize..];
            out.extend_from_slice(take_value(&mut member)?);
            depth = depth.max(copy_without_duplicates(take_value(&mut member)?, out)?);
        }
    }
    container.close(out, len);
    Ok(depth + 1)
}

/// The offsets of the first and last member of each name, in the order of the first.
fn distinct_members(entries: &[u8], len: usize) -> Result<Vec<(u32, u32)>, Error> {
    let offset = |rest: &[u8]| (entries.len() - rest.len()) as u32;
    let mut names = Vec::with_capacity(len);
    let mut rest = entries;
    for _ in 0..len {
        let start = offset(rest);
        take_value(&mut rest)?;
        names.push((start, offset(rest)));
        take_value(&mut rest)?;
    }
    let name = |(start, end): (u32, u32)| &entries[start as usize..end as usize];
    names.sort_unstable_by_key(|span| (name(*span), span.0));
    let runs = names.chunk_by(|a, b| name(*a) == name(*b));
    let mut members: Vec<_> = runs.map(|run| (run[0].0, run[run.len() - 1].0)).collect();
    members.sort_unstable();
    Ok(members)
}
