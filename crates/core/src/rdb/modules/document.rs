//! The type `ReJSON-RL`, of RedisJSON and valkey-json.
//!
//! | version | items |
//! | --- | --- |
//! | 0 | a tree: the kind of each node, and then its value, or its count and children |
//! | 2 | the text, and a flag; if that is set, two strings of a search index |
//! | 3 | the text |
//! | 4 | a string of CBOR |

use std::borrow::Cow;
use std::cell::Cell;

use raftcache_json::{self as json, Budget, FixedBudget, Node, Value};

use super::cbor;
use super::document_text::DocumentText;
use super::items::{DeferredString, ModuleId, ModuleReader, TAG_END, put_string_length};
use crate::collection::{Collection, RecordsRef};
use crate::rdb::error::{Error, intact};
use crate::rdb::primitives::put_number;
use crate::types::CollectionType;

/// The kinds of node in version 0.
const NODE_NULL: u8 = 0x01;
const NODE_STRING: u8 = 0x02;
const NODE_DOUBLE: u8 = 0x04;
const NODE_INTEGER: u8 = 0x08;
const NODE_BOOLEAN: u8 = 0x10;
const NODE_OBJECT: u8 = 0x20;
const NODE_ARRAY: u8 = 0x40;
const NODE_MEMBER: u8 = 0x80;
/// The type byte, the id, the tags, the length and the footer of a payload.
const FRAMING_BYTES: usize = 32;
/// Above the work of printing an intact document, for each record and each byte. A leaf can cost a descent from its root.
const WORK_PER_RECORD_MAX: usize = 1024;
const WORK_PER_BYTE_MAX: usize = 16;

impl<'a> ModuleReader<'a> {
    pub(super) fn measure_document(&mut self, version: u64) -> Result<(), Error> {
        match version {
            2 | 3 => self.stored_text(version).map(drop),
            _ => self.transcoded_text(version, None).map(drop),
        }
    }

    pub(super) fn load_document(&mut self, version: u64, seed: u64) -> Result<Collection, Error> {
        let text = match version {
            2 | 3 => self.stored_text(version)?.read()?,
            _ => Cow::Owned(self.transcoded_text(version, Some(Vec::new()))?),
        };
        // At most two forms of the document are in memory at a time.
        let parsed = Value::parse(&text);
        drop(text);
        let built = parsed.and_then(|value| value.to_records());
        let built = built.map_err(|_| Error::InvalidDocument)?;
        let mut document = Collection::new(CollectionType::Json, seed);
        let mut records = document.records_mut().expect("a document is a record map");
        built.puts().for_each(|(key, value)| records.put(key, value));
        Ok(document)
    }

    fn stored_text(&mut self, version: u64) -> Result<DeferredString<'a>, Error> {
        let text = self.deferred_string()?;
        if version == 2 && self.integer::<u64>()? > 0 {
            let _index = (self.deferred_string()?, self.deferred_string()?);
        }
        self.tag(TAG_END).map(|()| text)
    }

    /// Without `out`, it only measures, and returns no text.
    fn transcoded_text(&mut self, version: u64, out: Option<Vec<u8>>) -> Result<Vec<u8>, Error> {
        let mut text = DocumentText::new(out, self.bytes_max, self.elements_max);
        let result = match version {
            0 => self.tree_node(&mut text),
            4 => cbor::transcode(&self.string()?, &mut text),
            _ => Err(Error::Unsupported("this encoding version of the module type ReJSON-RL")),
        };
        (self.bytes, self.elements) = (text.bytes, text.values);
        // As a decompressed string is, the text is allocated beside the payload. No string follows it.
        self.input.inflated_bytes += text.bytes;
        result?;
        self.tag(TAG_END).map(|()| text.out.unwrap_or_default())
    }

    fn tree_node(&mut self, text: &mut DocumentText) -> Result<(), Error> {
        match self.integer::<u8>()? {
            NODE_NULL => text.raw(b"null"),
            NODE_STRING => text.string(&self.string()?),
            NODE_DOUBLE => text.double(self.double()?),
            NODE_INTEGER => {
                text.formatted(format_args!("{}", self.integer::<u64>()?.cast_signed()))
            }
            NODE_BOOLEAN => match *self.string()? {
                [b'0'] => text.raw(b"false"),
                [b'1'] => text.raw(b"true"),
                _ => Err(Error::Damaged),
            },
            NODE_OBJECT => text.container(b"{}", self.integer()?, &mut |text| {
                intact(self.integer::<u8>()? == NODE_MEMBER)?;
                text.string(&self.string()?)?;
                text.raw(b":")?;
                self.tree_node(text)
            }),
            NODE_ARRAY => text.container(b"[]", self.integer()?, &mut |text| self.tree_node(text)),
            _ => Err(Error::Damaged),
        }
    }
}

/// Encodes JSON text as a value of `RdbType::Json`, behind `prefix`. It reuses the text's allocation.
pub fn encode_document(mut prefix: Vec<u8>, mut text: Vec<u8>) -> Vec<u8> {
    put_number(&mut prefix, ModuleId::JSON.0);
    put_string_length(&mut prefix, text.len() as u64);
    text.reserve_exact(FRAMING_BYTES);
    text.splice(..0, prefix);
    text.push(TAG_END);
    text
}

/// The compact text of a document. `charge` gets its bytes as it grows. All other work is in proportion to the records.
///
/// # Errors
/// `Damaged`, or the error of `charge`.
pub fn document_text<E: From<Error>>(
    records: RecordsRef<'_>,
    charge: &dyn Fn(usize) -> Result<(), E>,
) -> Result<Vec<u8>, E> {
    // Forged records could name one page many times.
    let bytes = records.collection().logical_bytes() as usize;
    let work = FixedBudget::new(records.len() * WORK_PER_RECORD_MAX + bytes * WORK_PER_BYTE_MAX);
    let budget = OutputBudget { work, charge, refusal: Cell::new(None) };
    let text = Node::root(&records, &budget).and_then(|root| root.to_text());
    text.map_err(|_| budget.refusal.take().unwrap_or_else(|| Error::Damaged.into()))
}

struct OutputBudget<'a, E> {
    work: FixedBudget,
    charge: &'a dyn Fn(usize) -> Result<(), E>,
    refusal: Cell<Option<E>>,
}

impl<E> Budget for OutputBudget<'_, E> {
    fn charge_work(&self, bytes: usize) -> Result<(), json::Error> {
        self.work.charge_work(bytes)
    }

    fn charge_scratch(&self, bytes: usize) -> Result<(), json::Error> {
        self.work.charge_scratch(bytes)
    }

    fn charge_output(&self, bytes: usize) -> Result<(), json::Error> {
        (self.charge)(bytes).map_err(|refusal| {
            self.refusal.set(Some(refusal));
            json::Error::OverBudget
        })
    }
}
