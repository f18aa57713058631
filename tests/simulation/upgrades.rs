//! The cluster's level is raised while clients work and faults strike.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftcache_admin_model::FinishOrder;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_base::transport::FrameKind;
use raftcache_controller::messages::{ControlRequest, decode};
use raftcache_core::cluster::machine::ClusterCommand;
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::codec::cluster_record;
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::{Error, Level, NodeId, Reason};
use raftcache_front::admin::orders::Perform as _;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::book::Book;
use crate::cluster::Cluster;
use crate::plan::{Bug, Plan};
use crate::run::{
    beside_faults, equal, first_seeds, formed, in_virtual_time, simulate, started, tables_arrive,
    try_all, with_seeded_sizes,
};

const TIMEOUT: Duration = Duration::from_secs(5);

fn quiet(first_build: Level) -> Plan {
    Plan { durable: true, drop_probability: 0.0, first_build, ..Plan::new(2, Bug::None) }
}

/// A simulated old build has today's decoders. This fails where the released one could not read the frame.
pub fn assert_readable(build: Level, kind: FrameKind, payload: &Bytes) {
    if kind != FrameKind::Control {
        return;
    }
    let request: ControlRequest = decode(payload, "control").unwrap();
    if let Ok(ClusterCommand::RegisterNode(node)) = cluster_record::decode_command(request.command)
    {
        assert!(node.level <= build, "a build of {build} gets {node:?}");
    }
}

async fn restart(cluster: &Cluster, id: u64, build: Level) {
    cluster.install(id, build);
    cluster.crash(id);
    cluster.start(id).await;
}

/// Restarts the nodes one by one. Each has its replicas again before the next one stops.
async fn roll(cluster: &Cluster, ids: &[u64], build: Level) {
    for id in ids {
        restart(cluster, *id, build).await;
        formed(cluster).await.unwrap();
    }
}

async fn finish(cluster: &Cluster, id: u64) -> Result<Arc<RoutingTable>, Error> {
    let life = cluster.life(id).ok_or(Reason::Stopping)?;
    let order = FinishOrder::default().perform(&*life.service, now() + TIMEOUT);
    life.dead.run_until_cancelled(order).await.ok_or(Reason::Stopping)??;
    Ok(life.service.table())
}

/// No node holds a table or a replica above the level of its directory, where an older build could start.
fn check_directories(cluster: &Cluster, book: &Book) {
    for levels in
        cluster.statuses().iter().filter(|status| status.ready).map(|status| status.levels)
    {
        if levels.level > levels.directory_level {
            book.violated(format!("a table above the directory: {levels:?}"));
        }
    }
    for (id, group) in cluster.groups() {
        let directory = cluster.life(id).expect("it runs").service.status().levels.directory_level;
        if group.replica().with_machine(Machine::level) > directory {
            book.violated(format!("n{id} has a replica above its directory"));
        }
    }
}

/// Orders `finish` at random nodes and times. Returns whether the level rose before the faults ended.
async fn keep_finishing(cluster: &Cluster, book: &Book, stop: &CancellationToken) -> bool {
    let mut random = Random::new(cluster.plan.seed ^ 0x0f1e_7e15);
    let mut is_raised = false;
    sleep(Duration::from_millis(random.bits() % 10_000)).await;
    while !stop.is_cancelled() {
        check_directories(cluster, book);
        is_raised =
            is_raised || finish(cluster, 1 + random.bits() % cluster.plan.nodes).await.is_ok();
        sleep(Duration::from_millis(100 + random.bits() % 500)).await;
    }
    is_raised
}

async fn upgrade_under_faults(seed: u64) -> (Vec<String>, bool) {
    let plan = Plan { first_build: Level::FLOOR, ..Plan::new(seed, Bug::None) };
    let (cluster, book) = (started(plan).await.unwrap(), Book::new());
    roll(&cluster, &cluster.ids(), Level::MAX).await;
    assert_eq!(cluster.table().unwrap().level, Level::FLOOR);
    let work = async |stop: &CancellationToken| keep_finishing(&cluster, &book, stop).await;
    let (mut violations, early) = beside_faults(&cluster, &book, work).await;
    let table = finish(&cluster, 1).await.unwrap();
    assert_eq!((table.level, table.shards_below_level().count()), (Level::MAX, 0));
    violations.extend(equal(&cluster, &book).await.err());
    for (id, group) in cluster.groups() {
        assert_eq!(group.replica().with_machine(Machine::level), Level::MAX, "n{id}");
    }
    assert_eq!(cluster.digest_mismatches(), 0);
    (violations, early)
}

#[test]
fn the_level_rises_under_faults() {
    let (seeds, early) = (first_seeds("UPGRADE_SEEDS", 9), parking_lot::Mutex::new(0));
    try_all(&seeds, |seed| {
        let ((violations, is_early), panics) =
            with_seeded_sizes(seed, Box::pin(upgrade_under_faults(seed)));
        *early.lock() += usize::from(is_early);
        (violations, panics)
    });
    assert!(2 * *early.lock() + 1 >= seeds.len(), "most runs raise the level during the faults");
}

#[test]
fn finish_changes_nothing_while_a_node_is_older_or_down() {
    simulate(quiet(Level::FLOOR), async |cluster| {
        let pending = || cluster.statuses().iter().filter(|of| of.levels.upgrade_pending).count();
        roll(&cluster, &[1, 2], Level::MAX).await;
        let older = finish(&cluster, 1).await.unwrap_err().to_string();
        assert!(older.contains(&format!("node 3 does not have {}", Level::MAX)), "{older}");
        sleep(TIMEOUT).await;
        let is_due = |id| cluster.life(id).unwrap().service.status().levels.upgrade_pending;
        assert!(!is_due(1) && !is_due(2));

        cluster.install(3, Level::MAX);
        cluster.crash(3);
        sleep(TIMEOUT).await;
        assert_eq!(finish(&cluster, 1).await.unwrap_err().reason.name(), "upgrade_waits");
        assert!(cluster.statuses().iter().all(|of| of.levels.directory_level == Level::FLOOR));

        cluster.start(3).await;
        formed(&cluster).await.unwrap();
        sleep(TIMEOUT).await;
        assert_eq!(pending(), 3);
        assert_eq!(finish(&cluster, 2).await.unwrap().level, Level::MAX);
        tables_arrive(&cluster).await.unwrap();
        assert_eq!(pending(), 0);
    });
}

#[test]
fn a_new_directory_is_raised_when_it_joins_and_an_older_build_stays_out() {
    simulate(quiet(Level::MAX), async |cluster| {
        assert_eq!(cluster.table().unwrap().level, Level::MAX, "the level of all founders");
        cluster.crash(3);
        cluster.replace_disks(3, &mut Random::new(1));
        restart(&cluster, 3, Level::FLOOR).await;
        sleep(4 * TIMEOUT).await;
        let status = cluster.life(3).unwrap().service.status();
        assert!(
            status
                .not_ready_because
                .join(";")
                .contains(&format!("the cluster is at {}", Level::MAX)),
            "{status:?}"
        );
        assert!(status.replicas.is_empty());

        roll(&cluster, &[3], Level::MAX).await;
        assert_eq!(cluster.life(3).unwrap().service.status().levels.directory_level, Level::MAX);
        equal(&cluster, &Book::new()).await.unwrap();
    });
}

#[test]
fn founders_of_several_builds_form_at_the_lowest_level() {
    let build = Level::FLOOR;
    let run = async {
        let cluster = Cluster::new(quiet(Level::MAX));
        cluster.install(3, build);
        for id in cluster.ids() {
            cluster.start(id).await;
        }
        formed(&cluster).await.unwrap();
        for status in cluster.statuses() {
            assert_eq!((status.levels.level, status.levels.directory_level), (build, build));
        }
    };
    assert_eq!(in_virtual_time(2, Box::pin(run)).1, [""; 0]);
}

#[test]
fn a_directory_that_an_interrupted_finish_raised_registers_with_older_builds() {
    simulate(Plan { nodes: 4, founders_max: 3, ..quiet(Level::FLOOR) }, async |cluster| {
        cluster.raise_directory(4, Level::MAX).await;
        roll(&cluster, &[4], Level::MAX).await;
        let levels = cluster.life(4).unwrap().service.status().levels;
        assert_eq!((levels.level, levels.directory_level), (Level::FLOOR, Level::MAX));
    });
}

#[test]
fn a_forced_controller_returns_to_the_level_of_the_shards() {
    let (from, to) = (Level::FLOOR, Level::MAX);
    simulate(Plan { nodes: 6, founders_max: 3, shards: 6, ..quiet(from) }, async |cluster| {
        roll(&cluster, &cluster.ids(), to).await;
        // Node 1 raises its directory, but its table misses the upgrade.
        cluster.network.set_filter(Box::new(|from, to, kind| {
            matches!(kind, FrameKind::Level | FrameKind::Status) || (from.0 != 1 && to.0 != 1)
        }));
        sleep(TIMEOUT).await;
        finish(&cluster, 2).await.unwrap();
        for id in cluster.ids() {
            cluster.crash(id);
        }
        cluster.network.set_filter(Box::new(|_, _, _| true));
        cluster.start(1).await;
        sleep(TIMEOUT).await;
        let (life, gone) = (cluster.life(1).unwrap(), [2, 3].map(NodeId).into());
        let forced = life.service.recover(gone, true, now() + 4 * TIMEOUT).await.unwrap();
        assert_eq!(forced.level, from);
        for id in [4, 5, 6] {
            cluster.start(id).await;
        }
        sleep(6 * TIMEOUT).await;
        for status in cluster.statuses() {
            assert_eq!((status.levels.level, status.levels.directory_level), (to, to));
        }
    });
}
