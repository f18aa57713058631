//! A parsed value that is not stored yet.

use crate::budget::{Budget, Error, Unlimited};
use crate::node::Node;
use crate::number::Number;
use crate::packed::{self, Contents, Kind};
use crate::parse::parse;
use crate::records::{NoRecords, RecordReader};

/// A value in the packed form, in one allocation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Value {
    /// Invariant: valid, and without pages.
    pub(crate) packed: Vec<u8>,
    /// Most containers around a value within it.
    pub(crate) depth: usize,
}

impl Value {
    /// Takes time and memory in proportion to the text, and charges nothing.
    ///
    /// # Errors
    /// `Error::Syntax`.
    pub fn parse(text: &[u8]) -> Result<Value, Error> {
        parse(text).map(|(packed, depth)| Value { packed, depth })
    }

    pub fn null() -> Value {
        Value { packed: vec![packed::NULL], depth: 0 }
    }

    pub fn bool(value: bool) -> Value {
        Value { packed: vec![packed::bool_tag(value)], depth: 0 }
    }

    /// A float that is not finite becomes `null`, as in serde_json.
    pub fn number(number: Number) -> Value {
        if !number.as_f64().is_finite() {
            return Value::null();
        }
        let mut packed = Vec::with_capacity(9);
        packed::put_number(&mut packed, number);
        Value { packed, depth: 0 }
    }

    pub fn string(text: &str) -> Value {
        let mut packed = Vec::with_capacity(text.len() + 6);
        packed::put_string(&mut packed, text.as_bytes());
        Value { packed, depth: 0 }
    }

    pub fn node<'a>(&'a self, budget: &'a dyn Budget) -> Node<'a> {
        let reader = RecordReader { source: &NoRecords, budget };
        Node::new(reader, &self.packed, 0, 0).expect("this crate packed the value")
    }

    pub fn kind(&self) -> Kind {
        self.node(&Unlimited).kind()
    }

    pub fn as_number(&self) -> Option<Number> {
        self.node(&Unlimited).as_number()
    }

    pub fn as_str(&self) -> Option<&str> {
        match packed::decode_as(&self.packed, Kind::String).ok()??.contents {
            Contents::Inline(text) => str::from_utf8(text).ok(),
            Contents::Paged { .. } => None,
        }
    }

    pub fn packed_bytes(&self) -> usize {
        self.packed.len()
    }
}
