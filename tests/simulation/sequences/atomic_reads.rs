//! INV-9: an `MGET` on one shard shows one state, also if it takes several rounds.

use std::cell::Cell;

use raftcache_core::types::NodeId;
use tokio::time::sleep;

use super::redis_client::RedisClient;
use super::{FOLLOWER, LEADER, ROUND, fixed_delay, gather_leaders};
use crate::run::simulate;

#[test]
fn an_mget_whose_first_round_fails_sees_no_half_of_an_mset() {
    simulate(fixed_delay(1), async |cluster| {
        gather_leaders(&cluster).await;
        for (a, b) in [("a", "b"), ("{tag}a", "{tag}b")] {
            let is_over = Cell::new(false);
            let writes = async {
                let mut client = RedisClient::to(&cluster, LEADER);
                for value in (0_u32..).take_while(|_| !is_over.get()) {
                    client.must(&[format!("MSET {a} {value} {b} {value}")]).await;
                }
            };
            let reads = async {
                let mut client = RedisClient::to(&cluster, FOLLOWER);
                for _ in 0..10 {
                    sleep(ROUND * 10).await;
                    client.send(&[format!("MGET {a} {b}")]).await.unwrap();
                    sleep(ROUND / 4).await;
                    cluster.network.reset(NodeId(FOLLOWER), NodeId(LEADER));
                    let values = client.reply().await.unwrap();
                    assert!(values.len() == 2 && values[0] == values[1], "{a}, {b}: {values:?}");
                }
                is_over.set(true);
            };
            tokio::join!(biased; writes, reads);
        }
    });
}
