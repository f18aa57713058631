//! Valid inputs that carry collections: pieces of a restore, parts of a migration, and a snapshot.

use bytes::Bytes;
use raftcache_core::collection::{Collection, Form, Large, PendingEntry, StreamId};
use raftcache_core::shard::machine::{Machine, MachineConfig};
use raftcache_core::shard::pieces::{CollectionPiece, NumberedPage};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Batch, CollectionType, Command, Expiry, Level, Migrate, MigrationId, MigrationStep,
    RestorePiece, RoutingEpoch, SlotSet, Write,
};

const SEED: u64 = 7;
const MIGRATION: MigrationId = MigrationId(1);

fn moving() -> SlotSet {
    SlotSet::from_iter([slot_of(b"moving")])
}

fn pieces(mut collection: Collection) -> Vec<CollectionPiece> {
    for (element, ms) in [Bytes::from("1"), Bytes::from("two")].into_iter().zip(1..) {
        _ = collection.hash_mut().map(|mut hash| hash.insert(&element, b"value"));
        _ = collection.set_mut().map(|mut set| set.insert(&element));
        _ = collection.sorted_set_mut().map(|mut set| set.insert(&element, 1.5));
        if let Some(mut list) = collection.list_mut() {
            list.push_back(&element);
        }
        if let Some(mut stream) = collection.stream_mut() {
            stream.append(StreamId { ms, seq: 0 }, &[element.clone(), element]);
        }
    }
    match collection.into_form() {
        Form::Small(packed) => vec![CollectionPiece::Small(packed.into())],
        Form::Large(tree) => {
            let (digest, logical_bytes) = (tree.digest(), tree.logical_bytes());
            let numbered = |page, number| {
                CollectionPiece::Page(NumberedPage { digest, logical_bytes, number, page })
            };
            // The whole collection, and the start of an upload.
            [1_024, 1]
                .into_iter()
                .filter_map(|bytes| tree.pages(bytes).next())
                .map(|page| numbered(page, 0))
                .collect()
        }
    }
}

fn with_side_trees() -> [Collection; 2] {
    let [mut hash, mut stream] =
        [CollectionType::Hash, CollectionType::Stream].map(|of| Collection::new(of, SEED));
    let mut fields = hash.hash_mut().expect("it is a hash");
    for (field, ttl_ms) in [(b"a", 1), (b"b", 1 << 50)] {
        fields.insert(field, b"value");
        fields.expire_after(field, 0, ttl_ms);
    }
    let mut groups = stream.stream_mut().expect("it is a stream");
    let group = groups.put_group(b"g", Default::default());
    let (id, consumer) =
        (StreamId { ms: 1, seq: 0 }, groups.put_consumer(group, b"c", Default::default()));
    groups.put_pending(group, PendingEntry { id, consumer, delivered_ms: 1, deliveries: 1 });
    [hash, stream]
}

/// Restores each type in all its forms, under keys with this hash tag.
fn restores(tag: &str) -> Vec<Write> {
    let forms = |of| {
        [
            Collection::new(of, SEED),
            Collection::from_form(Form::Large(Large::empty(of, SEED)), SEED),
        ]
    };
    let all = CollectionType::BASIC
        .into_iter()
        .flat_map(forms)
        .chain(with_side_trees())
        .flat_map(pieces)
        .enumerate();
    all.map(|(n, piece)| {
        let (key, piece) =
            (format!("{{{tag}}}{n}").into(), CollectionPiece::dated(piece.encode(), 1));
        Command::RestorePiece(RestorePiece { key, piece, is_kept: false, expiry: Expiry::Never })
            .into()
    })
    .collect()
}

fn step(step: MigrationStep) -> Write {
    Command::Migrate(Migrate {
        migration: MIGRATION,
        slots: moving(),
        epoch: RoutingEpoch(1),
        step,
    })
    .into()
}

fn applied(owned: SlotSet, writes: Vec<Write>) -> Machine {
    let mut machine = Machine::new(MachineConfig {
        bytes_max: 1 << 20,
        hash_seed: SEED,
        versions_from: 0,
        migrations_after: MigrationId(0),
        owned,
        level: Level::MAX,
    });
    machine.apply(&Batch { writes, ..Batch::default() }, &mut Vec::new());
    machine
}

/// A machine that waits for the first part of a migration, after these writes.
pub fn target(writes: Vec<Write>) -> Machine {
    let mut owned = SlotSet::all();
    owned.remove_all(&moving());
    applied(owned, [vec![step(MigrationStep::Begin)], writes].concat())
}

/// Writes that a fresh `target` accepts, alone or all together.
pub fn writes() -> Vec<Write> {
    let mut source = applied(SlotSet::all(), restores("moving"));
    source.follow(MIGRATION, moving());
    let mut next = || source.next_parts(MIGRATION, 0).expect("it is followed").remove(0);
    let (mut part, trees) = (next(), next());
    part.records = [part.records, trees.records].concat().into();
    [restores("kept"), vec![step(MigrationStep::Stage(part))]].concat()
}
