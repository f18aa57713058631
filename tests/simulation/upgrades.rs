//! The cluster's level is raised while clients work and faults strike.

use std::sync::Arc;
use std::time::Duration;

use raftcache::runtime::clock::now;
use raftcache::runtime::random::Random;
use raftcache::service::{Admin as _, Execute as _};
use raftcache_core::cluster::table::RoutingTable;
use raftcache_core::shard::machine::Machine;
use raftcache_core::types::{Error, Level, Reason, RespValue};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::book::Book;
use crate::client::{Client, Tried};
use crate::cluster::Cluster;
use crate::plan::{Bug, Plan};
use crate::run::{
    beside_faults, equal, first_seeds, formed, in_virtual_time, simulate, started, tables_arrive,
    try_all,
};
use crate::scripts::{Scripted, reply};

const TIMEOUT: Duration = Duration::from_secs(5);

fn at_level_1(seed: u64) -> Plan {
    Plan { first_build: Level::ONE, ..Plan::new(seed, Bug::None) }
}

fn quiet() -> Plan {
    Plan { durable: true, drop_probability: 0.0, ..at_level_1(2) }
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
    let finished = life.dead.run_until_cancelled(life.service.finish_upgrade(now() + TIMEOUT));
    finished.await.unwrap_or_else(|| Err(Reason::Stopping.into()))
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
    let (cluster, book) = (started(at_level_1(seed)).await.unwrap(), Book::new());
    roll(&cluster, &cluster.ids(), Level::TWO).await;
    assert_eq!(cluster.table().unwrap().level, Level::ONE);
    let work = async |stop: &CancellationToken| keep_finishing(&cluster, &book, stop).await;
    let (mut violations, early) = beside_faults(&cluster, &book, work).await;
    let table = finish(&cluster, 1).await.unwrap();
    assert_eq!((table.level, table.shards_below_level().count()), (Level::TWO, 0));
    violations.extend(equal(&cluster, &book).await.err());
    for (id, group) in cluster.groups() {
        assert_eq!(group.replica().with_machine(Machine::level), Level::TWO, "n{id}");
    }
    assert_eq!(cluster.digest_mismatches(), 0);
    (violations, early)
}

#[test]
fn the_level_rises_under_faults() {
    let (seeds, early) = (first_seeds("UPGRADE_SEEDS", 8), parking_lot::Mutex::new(0));
    try_all(&seeds, |seed| {
        let ((violations, is_early), panics) =
            in_virtual_time(seed, Box::pin(upgrade_under_faults(seed)));
        *early.lock() += usize::from(is_early);
        (violations, panics)
    });
    assert!(2 * *early.lock() + 1 >= seeds.len(), "most runs raise the level during the faults");
}

#[test]
fn finish_changes_nothing_while_a_node_is_older_or_down() {
    simulate(quiet(), async |cluster| {
        let pending = || cluster.statuses().iter().filter(|of| of.levels.upgrade_pending).count();
        roll(&cluster, &[1, 2], Level::TWO).await;
        let older = finish(&cluster, 1).await.unwrap_err().to_string();
        assert!(older.contains("node 3 does not have level 2"), "{older}");
        sleep(TIMEOUT).await;
        assert_eq!(pending(), 0);

        cluster.install(3, Level::TWO);
        cluster.crash(3);
        sleep(TIMEOUT).await;
        assert_eq!(finish(&cluster, 1).await.unwrap_err().reason.name(), "upgrade_waits");
        assert!(cluster.statuses().iter().all(|of| of.levels.directory_level == Level::ONE));

        cluster.start(3).await;
        formed(&cluster).await.unwrap();
        sleep(TIMEOUT).await;
        assert_eq!(pending(), 3);
        assert_eq!(finish(&cluster, 2).await.unwrap().level, Level::TWO);
        tables_arrive(&cluster).await.unwrap();
        assert_eq!(pending(), 0);
    });
}

#[test]
fn a_script_is_refused_before_finish_and_runs_after_it() {
    simulate(quiet(), async |cluster| {
        roll(&cluster, &cluster.ids(), Level::TWO).await;
        sleep(TIMEOUT).await;
        let mut client = Client::new(1, Arc::clone(&cluster), Book::new());
        let add = || Scripted::Add.operation(1, "count-0");
        let Tried::Failed(refusal) = client.execute(add(), None).await else {
            panic!("a script is not refused at level 1");
        };
        assert_eq!(refusal.reason.name(), "level_too_low");

        finish(&cluster, 1).await.unwrap();
        tables_arrive(&cluster).await.unwrap();
        match client.execute(add(), None).await {
            Tried::Answered(_, response) => assert_eq!(reply(&response), RespValue::Integer(1)),
            Tried::Failed(error) => panic!("a script fails at level 2: {error}"),
            Tried::Gone => panic!("no node was stopped"),
        }
    });
}

#[test]
fn a_new_directory_is_raised_when_it_joins_and_an_older_build_stays_out() {
    simulate(Plan { first_build: Level::TWO, ..quiet() }, async |cluster| {
        assert_eq!(cluster.table().unwrap().level, Level::TWO, "the level of all founders");
        cluster.crash(3);
        cluster.replace_disks(3, &mut Random::new(1));
        cluster.install(3, Level::ONE);
        cluster.start(3).await;
        sleep(4 * TIMEOUT).await;
        let status = cluster.life(3).unwrap().service.status();
        assert!(
            status.not_ready_because.join(";").contains("the cluster is at level 2"),
            "{status:?}"
        );
        assert!(status.replicas.is_empty());

        roll(&cluster, &[3], Level::TWO).await;
        assert_eq!(cluster.life(3).unwrap().service.status().levels.directory_level, Level::TWO);
        equal(&cluster, &Book::new()).await.unwrap();
    });
}
