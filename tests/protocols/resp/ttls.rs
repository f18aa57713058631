//! Remaining times on an idle shard.

use std::time::Duration;

use raftcache_base::runtime::clock::now;

use crate::resp::client::{Reply, ok};
use crate::resp::nodes::Nodes;

const TTL_MS: u128 = 600_000;

fn last_integer(reply: &Reply) -> u128 {
    match reply {
        Reply::Integer(number) => u128::try_from(*number).unwrap(),
        Reply::Many(_, items) => last_integer(items.last().unwrap()),
        other => panic!("{other:?}"),
    }
}

/// A busy machine only lowers a TTL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ttl_counts_the_time_in_which_nothing_is_written() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    for lines in [
        "PTTL k",
        "HPTTL h FIELDS 1 f",
        "MULTI;PTTL k;EXEC",
        "MULTI;PTTL k;HPTTL h FIELDS 1 f;EXEC",
        "MULTI;INCR n;PTTL k;EXEC",
        "EVAL return(redis.call('pttl','k')) 1 k",
        "EVAL_RO return(redis.call('hpttl','h','fields',1,'f')) 1 h",
        // It holds from here on.
        "READONLY;PTTL k",
        "HPTTL h FIELDS 1 f",
    ] {
        assert_eq!(client.ask(&format!("SET k v PX {TTL_MS}")).await, ok());
        assert_eq!(
            client.ask(&format!("HSETEX h PX {TTL_MS} FIELDS 1 f v")).await,
            Reply::Integer(1)
        );
        let written = now();
        tokio::time::sleep(Duration::from_millis(100)).await;
        let (passed_ms, mut reply) = (written.elapsed().as_millis(), Reply::Nil);
        for line in lines.split(';') {
            reply = client.ask(line).await;
        }
        // Log time slews by 0.1 %, and is rounded.
        let left_ms_max = TTL_MS - passed_ms + passed_ms / 500 + 2;
        assert!(last_integer(&reply) <= left_ms_max, "{lines}: {reply:?} after {passed_ms} ms");
    }
    nodes.stop().await;
}
