//! A transaction that runs as a read keeps the rules of a transaction (INV-1, INV-9).

use raftcache_core::testing::mutant::Safeguard;
use raftcache_core::types::{GroupId, ShardId};
use raftcache_service::safeguards::ServiceSafeguards as _;

use super::redis_client::{RedisClient, is_error, multi};
use super::waiting::needs;
use super::{FOLLOWER, LEADER, fixed_delay, gather_leaders};
use crate::cross_shard::stage::{keys_of, require};
use crate::plan::Plan;

#[test]
fn without_its_check_a_transaction_of_reads_ignores_its_watch() {
    needs(Safeguard::ReadTransactionsWatched, "no abort", &fixed_delay(1), async |cluster| {
        let mut client = RedisClient::to(cluster, FOLLOWER);
        client.must(&["WATCH k".to_owned()]).await;
        RedisClient::to(cluster, LEADER).must(&["SET k 1".to_owned()]).await;
        let values = client.must(&multi(["GET k".to_owned()])).await;
        require(values.is_empty(), "no abort", &values)
    });
}

#[test]
fn without_the_leader_a_transaction_after_readonly_is_stale() {
    needs(Safeguard::ReadTransactionsAtLeader, "stale", &fixed_delay(1), async |cluster| {
        gather_leaders(cluster).await;
        let mut writer = RedisClient::to(cluster, LEADER);
        let mut reader = RedisClient::to(cluster, FOLLOWER);
        reader.must(&["READONLY".to_owned()]).await;
        for _ in 0..5 {
            let written = writer.must(&["INCR k".to_owned()]).await;
            let read = reader.must(&multi(["GET k".to_owned()])).await;
            require(read == written, "a stale read", &(&read, &written))?;
        }
        Ok(())
    });
}

#[test]
fn without_a_whole_refusal_a_transaction_returns_some_of_its_reads() {
    let plan = Plan { replicas: 1, ..fixed_delay(3) };
    needs(Safeguard::ReadTransactionsFailWhole, "a part", &plan, async |cluster| {
        let shards = [ShardId(0), ShardId(1)];
        let [node, down] = shards.map(|at| cluster.leader_of(GroupId::of_shard(at)).unwrap());
        let [live, dead] = shards.map(|at| keys_of(cluster, at).next().unwrap());
        let mut client = RedisClient::to(cluster, node);
        client.must(&[format!("SET {live} 1"), format!("RPUSH {dead} 1")]).await;
        let lines = multi([format!("GET {live}"), format!("GET {dead}"), format!("LLEN {live}")]);

        let values = client.ask(&lines).await.unwrap().pop().unwrap();
        let is_wrong_type = |value: &String| value.starts_with("-WRONGTYPE");
        let fail_alone =
            values.len() == 3 && values[0] == "1" && values[1..].iter().all(is_wrong_type);
        require(fail_alone, "wrong types", &values)?;

        cluster.crash(down);
        let values = client.ask(&lines).await.unwrap().pop().unwrap();
        require(values.len() == 1 && is_error(&values[0]), "a part of the reads", &values)
    });
}
