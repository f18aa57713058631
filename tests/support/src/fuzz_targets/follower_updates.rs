//! Updates from a follower cluster's source.

use bytes::Bytes;
use raftcache_core::feed::{Cause, Content, EffectKind, FeedEvent, KeyEffect, ValueType};
use raftcache_core::shard::follower::UpdatePacker;
use raftcache_core::shard::machine::{Machine, MachineConfig};
use raftcache_core::shard::snapshot::restore::MachineRestorer;
use raftcache_core::types::{
    Batch, ClockUpdate, Command, Deadline, FollowedSource, Level, MigrationId, Replicate, Reply,
    ShardRole, SlotSet, Value, ValueKind, Version,
};

use super::Target;

fn follower() -> Machine {
    let source = Some(FollowedSource { cluster_id: 1, name: "east:7000".to_owned() });
    let machine = Machine::new(MachineConfig {
        bytes_max: 1 << 20,
        hash_seed: 1,
        owned: SlotSet::all(),
        versions_from: 0,
        migrations_after: MigrationId(0),
        level: Level::MAX,
    });
    machine.with_role(ShardRole { source, is_fed: true, ..ShardRole::default() })
}

fn listed(key: &'static str, version: u64) -> FeedEvent {
    FeedEvent::Listed(KeyEffect {
        kind: EffectKind::Set,
        key: key.into(),
        scan_position: 0,
        version: Version(version),
        value_type: ValueType::String,
        deadline: Deadline::new(90, Some(7)),
        is_new: true,
        is_kept: false,
        cause: Cause::SET,
        content: Content::String(Value { data: "value".into(), kind: ValueKind::Text }),
    })
}

/// Whatever the source sends, the follower's snapshot restores.
pub fn applied() -> Target {
    let point = follower().follow_point().unwrap();
    let slots = SlotSet::from_iter([raftcache_core::types::slot::slot_of(b"t")]);
    let events = vec![
        listed("{t}a", 1),
        FeedEvent::ListingBegan { slots: slots.clone() },
        listed("{t}b", 2),
        listed("{t}c", 3),
        FeedEvent::ListingEnded { slots },
    ];
    let commands = UpdatePacker::new(&point).step(events, &point.cursor, 1).unwrap();
    let Ok([Command::Replicate(sound)]) = <[Command; 1]>::try_from(commands) else {
        panic!("one part")
    };
    Target::new([sound.part.clone()], move |input| {
        let (mut machine, mut replies) = (follower(), Vec::new());
        let replicate = Replicate { part: Bytes::copy_from_slice(input), ..sound.clone() };
        let clock = ClockUpdate { wall_offset_ms: Some(5), ..ClockUpdate::default() };
        let writes = vec![Command::Replicate(replicate).into()];
        machine.apply(&Batch { clock, writes, ..Batch::default() }, &mut replies);
        let mut restorer = MachineRestorer::new();
        machine.snapshot_begin();
        while let Some(chunk) = machine.snapshot_chunk(1 << 16) {
            restorer.push(chunk).unwrap();
        }
        assert_eq!(restorer.finish().unwrap().digest(), machine.digest());
        replies == [Reply::Done]
    })
}
