use futures_util::future::join_all;
use raftcache_core::shard::machine::{Machine, MachineConfig};
use raftcache_core::types::Level;
use raftcache_core::types::limits::SESSION_IDLE_MS_MAX;
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Batch, Command, Expiry, IdempotencyKey, Migrate, MigrationId, MigrationStep, Origin, Outcome,
    Reply, RequestId, RoutingEpoch, Sent, SlotSet, Write,
};

use crate::settings::RaftSettings;
use crate::shard_group::ShardGroup;
use crate::testing::kit::{Cluster, set, soon};

fn slots() -> SlotSet {
    [slot_of(b"k")].into_iter().collect()
}

fn step(migration: u64, step: MigrationStep) -> Write {
    let (migration, epoch) = (MigrationId(migration), RoutingEpoch(1));
    Command::Migrate(Migrate { migration, slots: slots(), epoch, step }).into()
}

fn request(session: u128, sent: Sent) -> Write {
    let (id, age_ms_max) = (RequestId { session, sequence: 0 }, sent.age_ms_max());
    let idempotency_key =
        IdempotencyKey { id, part: 0, origin: Origin::Caller, age_ms_max, fingerprint: None };
    Write { request_id: Some(idempotency_key), ..set("k", "v", Expiry::Never) }
}

/// The steps by which the slot comes from a shard that has forgotten an idle session.
fn steps_from_an_old_shard() -> Vec<MigrationStep> {
    let mut source = Machine::new(MachineConfig {
        bytes_max: 1 << 20,
        hash_seed: 3,
        versions_from: 0,
        migrations_after: MigrationId::default(),
        owned: SlotSet::all(),
        level: Level::MAX,
    });
    let apply = |source: &mut Machine, writes| {
        let batch = Batch { stamp_ms: source.log_time_ms() + 1_000, writes, ..Batch::default() };
        source.apply(&batch, &mut Vec::new());
    };
    apply(&mut source, vec![request(0, Sent::First)]);
    (0..SESSION_IDLE_MS_MAX / 1_000).for_each(|_| apply(&mut source, Vec::new()));
    let (migration, mut parts) = (MigrationId(2), Vec::new());
    source.follow(migration, slots());
    while source.lag(migration).unwrap().unread {
        parts.extend(source.next_parts(migration, parts.len() as u32).unwrap());
    }
    apply(&mut source, vec![step(2, MigrationStep::Fence)]);
    let (last, manifest) =
        source.take_final_delta(migration).unwrap().into_parts(parts.len() as u32);
    let mut steps = vec![MigrationStep::Begin];
    steps.extend(parts.into_iter().chain(last).map(MigrationStep::Stage));
    steps.extend([MigrationStep::Seal(manifest), MigrationStep::Own]);
    steps
}

/// A young shard that got the slot from an old one, and puts each write into an entry of its own.
async fn new_shard() -> (Cluster, ShardGroup) {
    let settings = RaftSettings { batch_operations_max: 1, ..RaftSettings::default() };
    let cluster = Cluster::start(settings, 1 << 20).await;
    let (_, leader) = cluster.leader(&[]).await;
    let leaves = [MigrationStep::Fence, MigrationStep::Drop].map(|next| step(1, next));
    let comes = steps_from_an_old_shard().into_iter().map(|next| step(2, next));
    for write in leaves.into_iter().chain(comes) {
        assert_eq!(leader.write(vec![write], soon()).await.unwrap(), [Reply::Done]);
    }
    (cluster, leader)
}

#[tokio::test(start_paused = true)]
async fn requests_that_fill_several_entries_are_all_applied() {
    let (_cluster, leader) = new_shard().await;
    let writes =
        (1..=8).map(|session| leader.write(vec![request(session, Sent::Unspecified)], soon()));
    for replies in join_all(writes).await {
        assert!(matches!(replies.as_deref(), Ok([Reply::Set { .. }])), "{replies:?}");
    }
}

/// INV-6. Nothing is committed, so the outcome shows which writes were proposed.
#[tokio::test(start_paused = true)]
async fn a_request_whose_age_is_lowered_is_not_proposed_behind_an_entry_in_flight() {
    for (sent, expected) in
        [(Sent::First, Outcome::Unknown), (Sent::Unspecified, Outcome::Rejected)]
    {
        let (cluster, leader) = new_shard().await;
        cluster.isolate(leader.leader().unwrap());
        let (first, second) = tokio::join!(
            leader.write(vec![request(1, Sent::First)], soon()),
            leader.write(vec![request(2, sent)], soon()),
        );
        assert_eq!(first.unwrap_err().outcome(), Outcome::Unknown);
        assert_eq!(second.unwrap_err().outcome(), expected);
    }
}
