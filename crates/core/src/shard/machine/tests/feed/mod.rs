//! The recording side of the change feed.

mod batch_groups;
mod event_names;
mod fences;
mod replays;
mod ring_edges;

use std::collections::BTreeMap;

use super::call_rows::{redis, timed_machine};
use super::transfers::{chunks_of, fill, must, restore};
use super::*;
use crate::collection::Large;
use crate::feed::*;
use crate::shard::keyspace::NEVER;
use crate::shard::machine::commands::tests::run;
use crate::shard::pieces::CollectionPiece;
use crate::types::{FeedMode, Generation, RecordFeed, ShardId};

fn recording(mut machine: Machine, mode: FeedMode) -> Machine {
    assert_eq!(run(&mut machine, Command::RecordFeed(RecordFeed::new(mode))), Reply::Done);
    machine
}

fn shard() -> Machine {
    recording(timed_machine(256 << 20), FeedMode::Replication)
}

/// Another replica, which starts from a snapshot.
fn replica_of(machine: &mut Machine) -> Machine {
    let mut replica = restore(chunks_of(machine, 20_000)).unwrap();
    replica.take_over(machine);
    replica.feed_applied(machine.feed_stats().applied);
    replica
}

fn end(machine: &Machine) -> Point {
    Point::after_entry(machine.feed_stats().applied)
}

fn request(from: Point, detail: Detail) -> FeedRequest {
    FeedRequest {
        shard: ShardId(0),
        generation: Generation(0),
        confirm: false,
        from: ReadFrom::Point(from),
        slots: SlotSet::all(),
        filter: Filter { detail, ..Filter::default() },
        list: None,
        bytes_max: u32::MAX,
    }
}

fn read(machine: &Machine, request: &FeedRequest) -> FeedRead {
    match machine.read_feed(request) {
        FeedReply::Read(read) => read,
        other => panic!("{other:?}"),
    }
}

fn key_effects(read: FeedRead) -> impl Iterator<Item = KeyEffect> {
    read.records.into_iter().filter_map(|record| match record.body {
        RecordBody::Effect(Effect::Key(effect)) => Some(effect),
        _ => None,
    })
}

/// The records as text, with `;` between groups.
fn describe(read: &FeedRead) -> String {
    let of_record = |record: &FeedRecord| match &record.body {
        RecordBody::Effect(Effect::Key(effect)) => {
            format!("{} {}", effect.kind.name(), effect.key.escape_ascii())
        }
        RecordBody::Effect(Effect::Flush { .. }) => "flush".to_owned(),
        RecordBody::Moved { .. } => "moved".to_owned(),
    };
    let groups = read.records.chunk_by(|a, b| a.point == b.point);
    Vec::from_iter(groups.map(|group| Vec::from_iter(group.iter().map(of_record)).join(", ")))
        .join("; ")
}

fn since(machine: &Machine, from: Point) -> String {
    describe(&read(machine, &request(from, Detail::Keys)))
}

fn tick(machine: &mut Machine, stamp_ms: u64) {
    apply(machine, &at(stamp_ms, vec![write(Command::Tick)]));
}

fn absorb(mut tree: Option<Large>, pages: &[Bytes]) -> Large {
    for page in pages {
        // With another seed, as in another cluster.
        tree.get_or_insert_with(|| Large::for_page(page, SEED + 1).unwrap()).absorb(page).unwrap();
    }
    tree.expect("an empty patch has a base")
}

fn fetch(machine: &Machine, key: &Bytes, digest: u64) -> Option<Large> {
    let mut pages = Vec::new();
    loop {
        let request = TreeRequest { key: key.clone(), digest, number: pages.len() as u64 };
        let TreeReply::Page { piece, is_last } = machine.read_tree(&request) else { return None };
        let Ok(CollectionPiece::Page(numbered)) = CollectionPiece::decode(piece) else {
            panic!("no page")
        };
        pages.push(numbered.page);
        if is_last {
            return Some(absorb(None, &pages));
        }
    }
}
