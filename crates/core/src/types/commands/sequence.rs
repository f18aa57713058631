//! A sequence: the items that a connection has sent together, as one request (docs/adr/0013-scripts.md).
//!
//! It travels as a `Transaction` with `item_lengths`. Its reply is a `Reply::Transaction`, with the replies of the steps
//! that ran and then a [`PrefixEnd`].

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::fields::get_count;
use super::{Command, Transaction, TransactionStep};
use crate::types::limits::ORDINARY_ENTRY_STEPS_MAX;
use crate::types::wire::{self, put_varint};
use crate::types::{Error, Refusal, Reply, ShardAnswer};

/// What becomes of the first item that a shard did not run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PrefixEnd<E> {
    /// It begins the next sequence. Also if all items ran.
    Continue,
    /// It must wait, or does not fit a sequence. It had no effect, and runs as a request of its own.
    RunAlone,
    /// Its script was stopped, and had no effect. This is its error.
    Stopped(E),
}

impl From<PrefixEnd<Refusal>> for Reply {
    fn from(end: PrefixEnd<Refusal>) -> Self {
        match end {
            PrefixEnd::Continue => Reply::Done,
            PrefixEnd::RunAlone => Reply::NotFound,
            PrefixEnd::Stopped(refusal) => Reply::Refused(refusal),
        }
    }
}

impl From<Result<ShardAnswer, Error>> for PrefixEnd<Error> {
    fn from(last: Result<ShardAnswer, Error>) -> Self {
        match last {
            Ok(ShardAnswer::Written(Reply::Done)) => PrefixEnd::Continue,
            Ok(_) => PrefixEnd::RunAlone,
            Err(error) => PrefixEnd::Stopped(error),
        }
    }
}

impl Command {
    #[inline]
    pub fn as_sequence(&self) -> Option<&Transaction> {
        match self {
            Command::Transaction(sequence) if sequence.is_sequence() => Some(sequence),
            _ => None,
        }
    }

    /// Whether the leader must run the command on an overlay, and log its result in its place.
    pub fn needs_overlay(&self) -> bool {
        self.has_script() || self.as_sequence().is_some()
    }

    /// Whether this is a script, a transaction or a sequence that cannot write. It may run twice, so it needs no request id.
    #[inline]
    pub fn only_reads(&self) -> bool {
        match self {
            Command::Script(script) => script.read_only,
            Command::Transaction(transaction) => {
                transaction.steps.iter().all(TransactionStep::only_reads)
            }
            _ => false,
        }
    }
}

impl Transaction {
    #[inline]
    pub fn is_sequence(&self) -> bool {
        !self.item_lengths.is_empty()
    }

    /// The items of a sequence, each as a script or an atomic transaction. Every script has its text.
    pub fn items(&self) -> impl Iterator<Item = Command> {
        let mut texts = BTreeMap::new();
        let mut steps = self.steps.iter().cloned().map(move |mut step| {
            if let TransactionStep::Write(Command::Script(script)) = &mut step {
                let source = &mut script.source;
                source.text =
                    texts.entry(source.sha).or_insert_with(|| source.text.clone()).clone();
            }
            step
        });
        self.item_lengths.iter().map(move |length| match steps.next() {
            Some(TransactionStep::Write(script @ Command::Script(_))) if *length == 1 => script,
            first => {
                let own = first.into_iter().chain(steps.by_ref()).take(*length);
                Command::Transaction(Transaction::new(Vec::new(), own.collect()))
            }
        })
    }

    /// Whether these can be its replies: one for each step, or those of a sequence's prefix.
    pub fn is_answered_by(&self, replies: &[Reply]) -> bool {
        if !self.is_sequence() {
            return replies.len() == self.steps.len();
        }
        let Some((end, prefix)) = replies.split_last() else { return false };
        let mut steps = 0;
        for length in &self.item_lengths {
            if steps == prefix.len() {
                // An empty prefix that continues would make no progress.
                return steps > 0 || *end != Reply::Done;
            }
            steps += length;
        }
        steps == prefix.len() && *end == Reply::Done
    }
}

pub(super) fn put_item_lengths(out: &mut BytesMut, lengths: &[usize]) {
    lengths.iter().for_each(|length| put_varint(out, *length as u64));
}

/// Reads lengths until they cover `steps`.
pub(super) fn get_item_lengths(input: &mut Bytes, steps: usize) -> Result<Vec<usize>, wire::Error> {
    const WHAT: &str = "items of a sequence";
    let mut lengths = Vec::new();
    let mut left = steps;
    while left > 0 || lengths.is_empty() {
        let length = get_count(input, WHAT, left)?;
        if length == 0 || steps > ORDINARY_ENTRY_STEPS_MAX {
            return Err(wire::Error::Malformed { what: WHAT });
        }
        lengths.push(length);
        left -= length;
    }
    Ok(lengths)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Get, Level, Query};

    fn sequence(steps: usize, item_lengths: &[usize]) -> Transaction {
        let steps = vec![TransactionStep::Read(Query::Get(Get { key: "k".into() })); steps];
        Transaction { steps, item_lengths: item_lengths.to_vec(), ..Transaction::default() }
    }

    #[test]
    fn a_sequence_decodes_only_if_its_items_cover_its_steps() {
        for (lengths, is_valid) in
            [(&[1, 2][..], true), (&[3], true), (&[1, 1], false), (&[0, 3], false), (&[4], false)]
        {
            let command = Command::Transaction(sequence(3, lengths));
            assert_eq!(command.level(), Level::FOUR);
            let mut out = BytesMut::new();
            command.encode(&mut out);
            assert!(out.len() <= command.encoded_bytes());
            assert_eq!(Command::decode(&mut out.freeze()).ok(), is_valid.then_some(command));
        }
    }

    #[test]
    fn a_prefix_has_whole_items_and_makes_progress() {
        let valid_lengths = |end: PrefixEnd<Refusal>| {
            let replies = |steps: usize| vec![Reply::from(end.clone()); steps + 1];
            Vec::from_iter(
                (0..5).filter(|steps| sequence(3, &[1, 2]).is_answered_by(&replies(*steps))),
            )
        };
        assert_eq!(valid_lengths(PrefixEnd::Continue), [1, 3]);
        assert_eq!(valid_lengths(PrefixEnd::RunAlone), [0, 1]);
    }
}
