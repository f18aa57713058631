//! Calls of a function while its library is replaced, nodes crash, and one node gets no routing tables.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::random::Random;
use raftcache_base::transport::FrameKind;
use raftcache_core::types::libraries::{AddPolicy, FunctionInfo, Library, LibraryChange};
use raftcache_core::types::script::ScriptSource;
use raftcache_core::types::{Error, Level, Outcome, Reply, RespValue, ShardAnswer};
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::disks::{ask, until};
use crate::plan::{Bug, Plan};
use crate::run;
use crate::scripts::eval;

const CALL_INTERVAL: Duration = Duration::from_millis(50);

/// Makes `f` return `version`.
async fn replace(cluster: &Cluster, id: u64, version: i64) -> Result<(), Error> {
    let code =
        format!("#!lua name=l\nredis.register_function('f', function() return {version} end)");
    let functions = vec![FunctionInfo { name: "f".to_owned(), description: None, flags: 0 }];
    let library =
        Library { name: "l".to_owned(), source: ScriptSource::new(code.into()), functions };
    let (change, service) = (
        LibraryChange::Add(vec![library], AddPolicy::Replace),
        cluster.life(id).unwrap().service.clone(),
    );
    service.change_libraries(change, now() + Duration::from_secs(5)).await.map(Result::unwrap)
}

/// INV-1: no call runs code that is older than the `newest` that was acknowledged or seen before it.
async fn call(cluster: &Cluster, id: u64, keys: &[&str], newest: &Cell<i64>) -> Result<(), Error> {
    let before = newest.get();
    let answer = ask(cluster, id, eval("fcall", "f", keys, &[]).into()).await?.into_shard()?;
    let ShardAnswer::Written(Reply::Resp(reply)) = answer else { panic!("{answer:?}") };
    let RespValue::Integer(version) = reply.unpack() else { panic!("{reply:?}") };
    assert!(version >= before, "n{id} ran version {version} after {before}, with {keys:?}");
    newest.set(newest.get().max(version));
    Ok(())
}

#[test]
fn no_call_runs_code_that_was_replaced() {
    const KEYS: [&[&str]; 4] = [&["a"], &["b"], &["c"], &["a", "b", "c", "d"]];
    let plan = Plan {
        durable: true,
        drop_probability: 0.0,
        first_build: Level::MAX,
        ..Plan::new(1, Bug::None)
    };
    // Nodes 4 and 5 have no replica of the controller, so they fetch their tables.
    run::simulate(Plan { nodes: 5, founders_max: 3, shards: 4, ..plan }, async |cluster| {
        let (mut random, newest, replies) = (Random::new(1), Cell::new(0), Cell::new(0));
        replace(&cluster, 1, 0).await.unwrap();
        for version in 1..=6 {
            let (stale, crashed) = (4 + version as u64 % 2, 1 + version as u64 % 3);
            cluster.network.set_filter(Box::new(move |from, _, kind| {
                from.0 != stale || kind != FrameKind::Table
            }));
            let (is_healed, stale_calls) = (Cell::new(false), Cell::new(0));
            let callers = cluster.others(crashed).into_iter().zip(KEYS).map(async |(id, keys)| {
                while !is_healed.get() {
                    let is_answered = call(&cluster, id, keys, &newest).await.is_ok();
                    replies.set(replies.get() + usize::from(is_answered));
                    stale_calls.set(stale_calls.get() + usize::from(id == stale));
                    sleep(CALL_INTERVAL).await;
                }
            });
            let change = async {
                let result = replace(&cluster, crashed % 3 + 1, version).await;
                result.map(|()| newest.set(version)).map_err(|error| error.outcome())
            };
            let crash = async {
                sleep(Duration::from_millis(random.bits() % 200)).await;
                cluster.restart(&[crashed]).await;
            };
            let faults = async {
                let (outcome, ()) = tokio::join!(change, crash);
                let before = stale_calls.get();
                until("a whole call at the stale node", || stale_calls.get() > before + 1).await;
                cluster.network.set_filter(Box::new(|_, _, _| true));
                run::formed(&cluster).await.unwrap();
                until("the libraries are in force", || {
                    cluster
                        .table()
                        .is_some_and(|table| table.libraries_in_force == table.libraries.epoch)
                })
                .await;
                run::tables_arrive(&cluster).await.unwrap();
                is_healed.set(true);
                outcome
            };
            let (outcome, _) = tokio::join!(Box::pin(faults), join_all(callers));
            for keys in KEYS {
                call(&cluster, stale, keys, &newest).await.unwrap();
            }
            assert!(outcome != Err(Outcome::Rejected) || newest.get() < version, "INV-5");
        }
        assert!(newest.get() >= 5 && replies.get() >= 24, "{newest:?}, {replies:?}");
    });
}
