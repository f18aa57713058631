//! Alarms: events that an operator must acknowledge. They are part of the controller's state, so they survive restarts
//! and leader changes (INV-7), and are published in the routing table, so every node shows them. Pure.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::{ClusterMachine, ClusterReply, SHARD_REPLICAS_MAX};
use crate::cluster::table::ReplicaPlacement;
use crate::types::limits::{ALARMS_MAX, SHARDS_MAX};
use crate::types::{Generation, ShardId};

// One for each kind and shard fits.
const _: () = assert!(AlarmKind::ALL.len() * SHARDS_MAX as usize <= ALARMS_MAX);

/// Far above any real count, and far below overflow.
const ALARM_ID_MAX: u64 = 1 << 62;

/// What happened. Append only: tables and snapshots carry the position, commands the tag.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AlarmKind {
    /// A shard lost the logs of a majority of its replicas, and restarted empty or waits for an operator.
    MajorityLost,
    /// A replica lost a part of the log that it had acknowledged, or all of it.
    ReplicaLost,
    /// A replica held other data than was written to it. It is lost if a majority is there without it.
    DigestDiffers,
    /// A follower cluster's shard has halted slots that its source may have lost.
    SourceLost,
}

impl AlarmKind {
    pub const ALL: [AlarmKind; 4] = [
        AlarmKind::MajorityLost,
        AlarmKind::ReplicaLost,
        AlarmKind::DigestDiffers,
        AlarmKind::SourceLost,
    ];

    /// The tag in commands, and the number in the gRPC API.
    pub fn tag(self) -> u8 {
        match self {
            AlarmKind::MajorityLost => 1,
            AlarmKind::ReplicaLost => 2,
            AlarmKind::DigestDiffers => 3,
            AlarmKind::SourceLost => 4,
        }
    }

    pub fn from_tag(tag: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.tag() == tag)
    }

    /// The name in pages, metrics and logs.
    pub fn name(self) -> &'static str {
        match self {
            AlarmKind::MajorityLost => "majority_lost",
            AlarmKind::ReplicaLost => "replica_lost",
            AlarmKind::DigestDiffers => "digest_differs",
            AlarmKind::SourceLost => "source_lost",
        }
    }
}

/// An alarm that nobody has acknowledged yet.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Alarm {
    /// Assigned by the controller in increasing order. An alarm that is raised again gets a new id, so that
    /// acknowledging the old id does not hide the new event.
    pub id: u64,
    pub kind: AlarmKind,
    pub shard: ShardId,
    /// Generation of the shard's group before the first event.
    pub generation_before: Generation,
    /// Generation of the shard's group after the last event.
    pub generation: Generation,
    /// The affected replicas, ordered by id; empty if the whole group is affected. Invariant: at most
    /// `SHARD_REPLICAS_MAX`, the newest.
    pub replicas: Vec<ReplicaPlacement>,
    /// Wall time of the controller's leader at the first event, milliseconds since 1970.
    pub first_unix_ms: u64,
    /// Wall time of the controller's leader at the last event, milliseconds since 1970.
    pub last_unix_ms: u64,
    /// Number of events.
    pub count: u32,
}

impl fmt::Display for Alarm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shard = self.shard.0;
        let replicas = || {
            let names =
                self.replicas.iter().map(|r| format!("{} on node {}", r.replica.0, r.node.0));
            names.collect::<Vec<_>>().join(", ")
        };
        match self.kind {
            AlarmKind::MajorityLost if self.generation == self.generation_before => write!(
                f,
                "shard {shard} lost its majority and is not served: decide what becomes of its data with raftcache \
                 shard recover {shard}"
            ),
            AlarmKind::MajorityLost => write!(
                f,
                "shard {shard} lost its majority: generation {} began empty, and has the keys of generation {} only \
                 after raftcache shard recover",
                self.generation.0, self.generation_before.0
            ),
            AlarmKind::SourceLost => write!(
                f,
                "shard {shard} keeps keys that the source may have lost, and no longer updates them: run raftcache \
                 follow promote, or follow start with --accept-data-loss"
            ),
            AlarmKind::ReplicaLost => {
                write!(f, "shard {shard} lost acknowledged log entries of replica {}", replicas())
            }
            AlarmKind::DigestDiffers => {
                write!(
                    f,
                    "shard {shard} held other data than was written to it in replica {}",
                    replicas()
                )
            }
        }
    }
}

/// A node raises an alarm about a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RaiseAlarm {
    /// Never `MajorityLost` or `SourceLost`, which the controller raises.
    pub kind: AlarmKind,
    pub shard: ShardId,
    pub replica: ReplicaPlacement,
}

/// An operator acknowledges alarms.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AckAlarms {
    /// All that are active when this is applied.
    All,
    /// The alarms with these ids; those no longer active are ignored.
    Ids(Vec<u64>),
}

/// The alarms that nobody has acknowledged yet.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Alarms {
    /// The last id given. Invariant: only grows, and is at most `ALARM_ID_MAX`.
    last_id: u64,
    /// Invariant: ids grow; one for each kind and shard.
    active: Vec<Alarm>,
}

/// One occurrence of an alarm's cause.
struct AlarmEvent {
    kind: AlarmKind,
    shard: ShardId,
    generation_before: Generation,
    generation: Generation,
    replica: Option<ReplicaPlacement>,
    unix_ms: u64,
}

impl Alarms {
    /// The active alarms, ordered by id.
    pub fn active(&self) -> &[Alarm] {
        &self.active
    }

    /// How many of a kind are active.
    pub fn count(&self, kind: AlarmKind) -> usize {
        self.active.iter().filter(|alarm| alarm.kind == kind).count()
    }

    /// Checks the invariants of alarms that came from the network or the disk.
    pub fn is_consistent(&self) -> bool {
        let subjects: BTreeSet<_> = self.active.iter().map(|a| (a.kind, a.shard)).collect();
        let sound = |alarm: &Alarm| {
            let replicas = &alarm.replicas;
            replicas.len() <= usize::from(SHARD_REPLICAS_MAX)
                && replicas.is_sorted_by(|a, b| a.replica < b.replica)
        };
        subjects.len() == self.active.len()
            && self.active.len() <= ALARMS_MAX
            && self.active.iter().all(sound)
            && self.active.is_sorted_by(|a, b| a.id < b.id)
            && self.active.last().is_none_or(|last| last.id <= self.last_id)
            && self.last_id <= ALARM_ID_MAX
    }

    /// Records that a group lost its majority. It restarted empty in a new generation, or waits in the same one.
    pub(super) fn majority_lost(
        &mut self,
        shard: ShardId,
        (generation_before, generation): (Generation, Generation),
        unix_ms: u64,
    ) {
        self.record(AlarmEvent {
            kind: AlarmKind::MajorityLost,
            shard,
            generation_before,
            generation,
            replica: None,
            unix_ms,
        });
    }

    pub(super) fn source_lost(&mut self, shard: ShardId, generation: Generation, unix_ms: u64) {
        let (kind, generation_before) = (AlarmKind::SourceLost, generation);
        self.record(AlarmEvent {
            kind,
            shard,
            generation_before,
            generation,
            replica: None,
            unix_ms,
        });
    }

    fn record(&mut self, event: AlarmEvent) {
        let active = self.active.iter();
        let known = active.clone().position(|a| a.kind == event.kind && a.shard == event.shard);
        if known.is_some_and(|at| self.active[at].includes(&event)) {
            return;
        }
        let mut alarm = known.map(|at| self.active.remove(at)).unwrap_or_else(|| Alarm {
            id: 0,
            kind: event.kind,
            shard: event.shard,
            generation_before: event.generation_before,
            generation: event.generation,
            replicas: Vec::new(),
            first_unix_ms: event.unix_ms,
            last_unix_ms: event.unix_ms,
            count: 0,
        });
        self.last_id += 1;
        alarm.id = self.last_id;
        alarm.generation = event.generation;
        alarm.last_unix_ms = event.unix_ms;
        alarm.count = alarm.count.saturating_add(1);
        alarm.replicas.extend(event.replica);
        alarm.replicas.sort_by_key(|replica| replica.replica);
        if alarm.replicas.len() > usize::from(SHARD_REPLICAS_MAX) {
            alarm.replicas.remove(0);
        }
        self.active.push(alarm);
        // Only the alarms of removed shards can bring this about.
        if self.active.len() > ALARMS_MAX {
            self.active.remove(0);
        }
    }

    /// `Err` names an id that was never given; then nothing is acknowledged.
    fn acknowledge(&mut self, which: AckAlarms) -> Result<(), u64> {
        match which {
            AckAlarms::All => self.active.clear(),
            AckAlarms::Ids(ids) => {
                if let Some(unknown) = ids.iter().find(|id| !(1..=self.last_id).contains(*id)) {
                    return Err(*unknown);
                }
                self.active.retain(|alarm| !ids.contains(&alarm.id));
            }
        }
        Ok(())
    }
}

impl Alarm {
    /// True if the event is already recorded. A replica older than every one in a full list counts as recorded.
    fn includes(&self, event: &AlarmEvent) -> bool {
        let Some(new) = event.replica else {
            return event.kind != AlarmKind::SourceLost && self.generation >= event.generation;
        };
        let full = self.replicas.len() >= usize::from(SHARD_REPLICAS_MAX);
        self.replicas.iter().any(|known| known.replica == new.replica)
            || full && self.replicas.iter().all(|known| known.replica > new.replica)
    }
}

impl ClusterMachine {
    /// Records a node's alarm until it is acknowledged.
    pub(super) fn raise(&mut self, raise: RaiseAlarm) -> Option<ClusterReply> {
        let RaiseAlarm { kind, shard, replica } = raise;
        if matches!(kind, AlarmKind::MajorityLost | AlarmKind::SourceLost) {
            let problem = "kind: only the controller knows of a lost majority".to_owned();
            return Some(ClusterReply::Invalid { problem });
        }
        let table = &mut self.state.table;
        let Some(generation) = table.shards.get(&shard).map(|placement| placement.generation)
        else {
            let problem = format!("shard: there is no shard {}", shard.0);
            return Some(ClusterReply::Invalid { problem });
        };
        table.alarms.record(AlarmEvent {
            kind,
            shard,
            generation_before: generation,
            generation,
            replica: Some(replica),
            unix_ms: self.state.unix_ms,
        });
        // The replica's log is intact, so it is marked lost only if the others have a majority without it.
        if kind == AlarmKind::DigestDiffers && table.can_spare(shard, replica.replica) {
            self.mark_lost(&[replica.replica]);
        }
        None
    }

    pub(super) fn acknowledge(&mut self, which: AckAlarms) -> Option<ClusterReply> {
        let unknown = self.state.table.alarms.acknowledge(which).err()?;
        Some(ClusterReply::Invalid { problem: format!("ids: there was no alarm {unknown}") })
    }
}

#[cfg(test)]
mod tests;
