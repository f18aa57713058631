//! The entry that opens a term after a restart of all replicas, under virtual time.

use std::sync::Arc;

use openraft::EntryPayload;
use parking_lot::Mutex;
use raftcache_base::transport::FrameKind;
use raftcache_core::codec::log_record::decode_batch;
use raftcache_core::types::Command;

use crate::formats::frame_codec::decode_append;
use crate::testing::kit::{Cluster, NODES, Options, Tapped, put};
use crate::types::term_of;

/// A follower that holds a write without its log time could, as the next leader, end its time to live early.
#[tokio::test(start_paused = true)]
async fn a_write_that_waits_for_a_term_to_open_travels_with_log_time() {
    let mut cluster = Cluster::with(Options { wal: true, ..Options::default() }).await;
    put(&cluster.leader(&[]).await.1, "a", "1").await.unwrap();
    cluster.wait_equal().await;
    for node in NODES {
        cluster.crash(node).await;
    }
    // Of each new entry with a write: whether it opens its term, and whether its append has log time.
    let sent = Arc::new(Mutex::new(Vec::new()));
    // Without the third, the leader waits a second before it stamps.
    for node in &NODES[..2] {
        cluster.start_node(*node, true).await.unwrap();
        let sent = Arc::clone(&sent);
        cluster.wires[node].tap(move |_, kind, payload| {
            if kind != FrameKind::Append {
                return Tapped::Pass;
            }
            let (request, extras) = decode_append(payload.slice(8..)).unwrap();
            let term = request.vote.leader_id.term;
            for entry in request.entries.into_iter().filter(|entry| term_of(&entry.log_id) == term)
            {
                let EntryPayload::Normal(payload) = entry.payload else { continue };
                let batch = decode_batch(payload.0).unwrap();
                if batch.writes.iter().any(|write| !matches!(write.command, Command::Tick)) {
                    sent.lock().push((batch.clock.counted_ms.is_some(), extras.log_time.is_some()));
                }
            }
            Tapped::Pass
        });
    }
    let (_, leader) = cluster.leader(&[]).await;
    let clock = leader.replica().clock();
    assert_eq!(clock.now_ms(leader.replica().leader_term().unwrap()), None, "the write will wait");
    put(&leader, "a", "2").await.unwrap();
    sent.lock().dedup();
    assert_eq!(*sent.lock(), [(false, true)]);
}
