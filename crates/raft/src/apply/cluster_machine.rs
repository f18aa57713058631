//! The controller's state machine as the Raft layer sees it.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use raftcache_core::cluster::machine::{ClusterMachine, LoadScript, ScriptWalk, StoredScripts};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::cluster_record;
use raftcache_core::shard::unfilled::Unfilled;
use raftcache_core::types::script::{ScriptSha, ScriptSource};
use raftcache_core::types::{Level, wire};

use crate::apply::state_machine::{Applied, Restorer, StateMachine};

/// Decodes commands, applies them, encodes replies. A snapshot has the cluster's state as one chunk, whatever size is
/// asked for, and then chunks of scripts.
#[derive(Default)]
pub struct ClusterStateMachine {
    machine: ClusterMachine,
    /// Snapshot under way: encoded when it began, taken by the first chunk.
    walk: Option<Bytes>,
    /// The scripts of that snapshot.
    script_walk: ScriptWalk,
    /// Kept until the next entry: it requires encoding the cluster's state, and every health check asks for it.
    digest: OnceLock<u64>,
}

impl ClusterStateMachine {
    /// The routing table as applied.
    pub fn table(&self) -> Arc<RoutingTable> {
        self.machine.table()
    }

    /// The credentials for the source of a follower cluster, as applied.
    pub fn follow_secret(&self) -> Bytes {
        Bytes::copy_from_slice(&self.machine.follow_secret().0)
    }

    /// All loaded scripts, oldest first.
    pub fn script_texts(&self) -> Vec<Bytes> {
        self.machine.scripts().texts()
    }

    /// See `StoredScripts::has_loaded`.
    pub fn has_loaded(&self, sha: &ScriptSha, load: &LoadScript) -> bool {
        self.machine.scripts().has_loaded(sha, load)
    }

    /// A loaded script, as applied.
    pub fn script(&self, sha: &ScriptSha) -> Option<&ScriptSource> {
        self.machine.scripts().get(sha)
    }
}

impl StateMachine for ClusterStateMachine {
    type Restorer = ClusterRestorer;

    fn apply(&mut self, index: u64, payload: Bytes) -> Result<Applied, wire::Error> {
        let (unix_ms, command) = cluster_record::decode_entry(payload)?;
        let reply = self.machine.apply(index, unix_ms, command);
        self.digest.take();
        Ok(Applied::Opaque(cluster_record::encode_reply(&reply)))
    }

    fn level(&self) -> Level {
        self.table().level
    }

    fn check_format(payload: &Bytes) -> Result<(), wire::Newer> {
        wire::only_newer(cluster_record::decode_entry(payload.clone()))
    }

    fn snapshot_begin(&mut self) {
        self.walk = Some(self.machine.encode_snapshot());
        self.script_walk = self.machine.scripts().walk();
    }

    fn snapshot_chunk(&mut self, bytes_max: usize) -> Option<Unfilled<Bytes>> {
        self.walk.take().or_else(|| self.script_walk.next_chunk(bytes_max)).map(Unfilled::from)
    }

    fn snapshot_end(&mut self) {
        self.walk = None;
        self.script_walk = ScriptWalk::default();
    }

    fn digest(&self) -> u64 {
        *self.digest.get_or_init(|| self.machine.digest())
    }

    fn live_bytes(&self) -> u64 {
        self.machine.scripts().bytes()
    }
}

/// Collects the chunks of a snapshot.
#[derive(Default)]
pub struct ClusterRestorer {
    first: Option<Bytes>,
    scripts: StoredScripts,
}

impl Restorer for ClusterRestorer {
    type Machine = ClusterStateMachine;

    fn push(&mut self, chunk: Bytes) -> Result<(), wire::Error> {
        if self.first.is_some() {
            return self.scripts.restore_chunk(chunk);
        }
        self.first = Some(chunk);
        Ok(())
    }

    fn finish(self) -> Result<ClusterStateMachine, wire::Error> {
        let first = self.first.ok_or(wire::Error::Short { what: "cluster snapshot" })?;
        let machine = ClusterMachine::decode_snapshot_with(&first, self.scripts)?;
        Ok(ClusterStateMachine { machine, ..ClusterStateMachine::default() })
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::cluster::machine::{
        ClusterCommand, ClusterReply, Form, Founder, LoadScript,
    };
    use raftcache_core::cluster::table::{LinearizableReads, OnMajorityLoss};
    use raftcache_core::types::limits::SHARD_BYTES_MAX_FLOOR;
    use raftcache_core::types::{NodeId, RoutingEpoch};

    use super::*;

    fn form_at(level: Level) -> Bytes {
        let command = cluster_record::encode_command(&ClusterCommand::Form(Form {
            cluster_id: 1,
            founders: vec![Founder { node: NodeId(1), store_id: 2 }],
            nodes_min: 1,
            shards: 4,
            replicas: 1,
            bytes_max: SHARD_BYTES_MAX_FLOOR,
            reads: LinearizableReads::Quorum,
            on_majority_loss: OnMajorityLoss::default(),
            pop_delivery: Default::default(),
            seed: 3,
            level,
            eviction: Default::default(),
        }));
        cluster_record::encode_entry(1, command)
    }

    #[test]
    fn a_snapshot_shows_the_state_at_its_beginning() {
        let mut machine = ClusterStateMachine::default();
        let empty = machine.digest();
        machine.snapshot_begin();
        let Applied::Opaque(reply) = machine.apply(1, form_at(Level::ONE)).unwrap() else {
            panic!("the controller answers with its own reply")
        };
        let done = ClusterReply::Done { epoch: RoutingEpoch(1) };
        assert_eq!(cluster_record::decode_reply(reply), Ok(done));

        let mut restorer = ClusterRestorer::default();
        restorer.push(machine.snapshot_chunk(1).unwrap().fill_blocking()).unwrap();
        assert!(machine.snapshot_chunk(1).is_none());
        machine.snapshot_end();
        assert_eq!(restorer.finish().unwrap().digest(), empty);
        assert_ne!(machine.digest(), empty);
    }

    #[test]
    fn scripts_are_written_in_chunks_as_they_were_at_the_beginning() {
        let mut machine = ClusterStateMachine::default();
        machine.apply(1, form_at(Level::TWO)).unwrap();
        let entry =
            |command| cluster_record::encode_entry(1, cluster_record::encode_command(&command));
        for index in 2..=5u8 {
            let text = Bytes::from(vec![index; 600]);
            let load = LoadScript { text, scripts_max: 9, bytes_max: 9_000 };
            machine.apply(index.into(), entry(ClusterCommand::LoadScript(load))).unwrap();
        }
        let digest = machine.digest();
        machine.snapshot_begin();
        machine.apply(6, entry(ClusterCommand::FlushScripts)).unwrap();
        let chunks: Vec<Bytes> =
            std::iter::from_fn(|| machine.snapshot_chunk(1_000)?.into_ready()).collect();
        assert_eq!(chunks.len(), 3);

        let mut restorer = ClusterRestorer::default();
        chunks.into_iter().for_each(|chunk| restorer.push(chunk).unwrap());
        let restored = restorer.finish().unwrap();
        assert_eq!((restored.digest(), restored.live_bytes()), (digest, 2_400));
        assert!(restored.script(&ScriptSha::of(&[3; 600])).is_some());
    }

    #[test]
    fn a_damaged_record_or_snapshot_is_an_error() {
        let mut machine = ClusterStateMachine::default();
        assert!(machine.apply(1, Bytes::from_static(&[0xff])).is_err());
        let mut restorer = ClusterRestorer::default();
        assert!(ClusterRestorer::default().finish().is_err());
        restorer.push(Bytes::from_static(&[9])).unwrap();
        assert!(restorer.push(Bytes::new()).is_err());
    }
}
