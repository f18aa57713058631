//! Tests of documents. Paths have their own.

mod cost;
mod damage;
mod golden;
mod random_edits;

use std::collections::BTreeMap;

use crate::{
    Edit, Editor, Error, Location, Node, ROOT_KEY, Unlimited, Value, records_from_text, validate,
};

type RecordMap = BTreeMap<Vec<u8>, Vec<u8>>;

fn value(text: &str) -> Value {
    Value::parse(text.as_bytes()).unwrap()
}

fn document(text: &str) -> RecordMap {
    let mut records = RecordMap::new();
    records_from_text(text.as_bytes()).unwrap().apply_to(&mut records);
    records
}

fn root(records: &RecordMap) -> Node<'_> {
    Node::root(records, &Unlimited).unwrap()
}

/// The text of a document, which must be valid and have no leaked record.
fn checked_text(records: &RecordMap) -> String {
    validate(records, records.len()).unwrap();
    String::from_utf8(root(records).to_text().unwrap()).unwrap()
}

fn at(steps: &[usize]) -> Location {
    steps.iter().fold(Location::root(), |location, step| location.child(*step))
}

fn commit(records: &mut RecordMap, edits: &mut [(Location, Edit<'_>)]) -> Result<(), Error> {
    let mut editor = Editor::new(records, &Unlimited);
    editor.apply(edits)?;
    editor.finish().apply_to(records);
    Ok(())
}

fn array_text(len: usize, element: impl Fn(usize) -> String) -> String {
    format!("[{}]", (0..len).map(element).collect::<Vec<_>>().join(","))
}

/// Its names are `k0`, `k1` and so on.
fn object_text(len: usize, value: impl Fn(usize) -> String) -> String {
    let members: Vec<_> = (0..len).map(|n| format!("\"k{n}\":{}", value(n))).collect();
    format!("{{{}}}", members.join(","))
}

fn string_text(bytes: usize) -> String {
    format!("\"{}\"", "x".repeat(bytes))
}

/// The height of the highest page.
fn height(records: &RecordMap) -> u8 {
    records.iter().filter(|(key, _)| *key != ROOT_KEY).map(|(_, page)| page[0]).max().unwrap_or(0)
}

/// Random numbers from a seed.
struct Dice(u64);

impl Dice {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = xxhash_rust::xxh3::xxh3_64(&self.0.to_le_bytes());
        (self.0 % bound as u64) as usize
    }

    fn pick(&mut self, choices: &[usize]) -> usize {
        choices[self.below(choices.len())]
    }
}
