//! HyperLogLogs, and their values in both directions.

use super::{Family, Oracle, Redis, Reply, compare_everywhere, words};
use crate::resp_differential::client::Client;
use crate::resp_differential::lua;

#[rustfmt::skip]
const HYPERLOGLOGS: Family = Family {
    fill: "PFADD $key",
    // 600 times these make a dense value.
    element: "m# # a-longer-element-# 8-byte-#",
    dump: "PFCOUNT $key\nGETRANGE $key 0 7",
    commands: &["PFADD $key $member+", "PFADD $key", "PFCOUNT $key", "PFCOUNT $key+", "PFMERGE $key+"],
    cases: &[
        "PFADD h\nGET h\nPFCOUNT h\nPFMERGE m\nGET m\nPFADD i a b c\nGET i\nEXPIRE i 1000\nPFADD i d\nPFMERGE i h\nTTL i",
        "PFADD h a\nAPPEND h x\nPFCOUNT h\nPFCOUNT no h\nPFMERGE m h\nEXISTS m\nSETRANGE h 4 \\x00\nPFADD h\n\
         SETRANGE h 4 x\nPFCOUNT h\nSET h HYLL\\x01\nPFMERGE h\nSETRANGE h 15 \\x80\nPFCOUNT h\nPFADD h a",
        "PFADD h a\nWATCH h\nPFADD h a\nMULTI\nPFADD h b\nEXEC\nWATCH h\nPFADD h c\nMULTI\nPFCOUNT h\nEXEC",
    ],
    ..Family::DEFAULT
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hyperloglogs_match_redis() {
    compare_everywhere(&HYPERLOGLOGS).await;
}

/// The servers add the same elements, and swap their values after each step.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_pass_both_ways() {
    let (_node, port) = lua::node().await;
    for oracle in [Oracle::Redis7, Oracle::Redis8, Oracle::Valkey9] {
        let Some(redis) = Redis::start_as(oracle).await else { continue };
        let mut ours = Client::fresh(port, "2").await;
        let mut theirs = Client::fresh(redis.port, "2").await;
        for count in [1, 30, 400, 1_000, 500, 20_000, 2] {
            let elements = Vec::from_iter((0..count).map(|n| format!("{count}:{n}"))).join(" ");
            let commands = [&format!("PFADD h {elements}"), "PFCOUNT h", "GET h"].map(words);
            let replies = [theirs.ask_all(&commands, 3).await, ours.ask_all(&commands, 3).await];
            assert_eq!(replies[0][..2], replies[1][..2], "{oracle:?}, {count}");
            for (client, other) in [&mut ours, &mut theirs].into_iter().zip(replies) {
                let Reply::Bulk(Some(value)) = &other[2] else { panic!("{other:?}") };
                client.ask(&vec!["SET".into(), "h".into(), value.clone()]).await;
                // With two keys, no cached count is used.
                for line in ["PFCOUNT h", "PFCOUNT h absent"] {
                    assert_eq!(client.ask(&words(line)).await, other[1], "{oracle:?}, {count}");
                }
            }
        }
    }
}
