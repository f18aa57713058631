//! `SORT` and `SORT_RO`.

use super::{Family, Nodes, Redis, compare_everywhere, words};
use crate::resp_differential::client::Client;

/// Redis leaves the order of equal texts and of an unsorted set open, so only the fixed cases have those.
#[rustfmt::skip]
const SORT: Family = Family {
    fill: "RPUSH $key",
    element: "#",
    prepare: &[
        "MSET w_1 30 w_2 -1.5 w_3 30 w_5 1e1 w_m1 2 o_1 one o_4 four o_m2 two", "HSET h_2 n 7 t x", "HSET h_4 n -7",
        "SADD w_4 x", "SADD f:numbers 10 9 3 1", "ZADD f:ranked 1 5 2 4 2 30 3 1",
    ],
    dump: "LRANGE $key 0 -1",
    commands: &[
        "SORT|SORT_RO $source ALPHA? $option? $option?", "SORT|SORT_RO $source $by $option+",
        "SORT $source $by? $option? STORE $key", "SORT|SORT_RO f:ranked BY nosort $option+",
        "SORT $source BY nosort STORE $key $option?", "SORT_RO $source $get+",
    ],
    generic: &["TYPE|TTL $key"],
    rules: &[
        // Without the set of texts: a mistake in `BY` or `STORE` would return it unsorted.
        ("source", &["f:a|f:b|f:c", "f:a|f:b|f:c|$odd_source", "f:numbers|f:ranked"]),
        ("odd_source", &["f:absent|", "f:string|f:hash|f:list|f:zset|f:stream"]),
        ("by", &["BY w_*|h_*->n|w_*->n|none_*", "BY w_*|h_*|o_*"]),
        ("get", &["GET #|o_*|w_*|h_*->t|h_*->|fixed|*"]),
        ("option", &["ASC|DESC", "LIMIT $index $count", "$get"]),
    ],
    cases: &[
        "RPUSH l 3 1 2\nMSET t_1 b t_2 a\nSORT l BY t_* ALPHA\nSORT l BY t_* ALPHA DESC GET t_* GET #\nSORT l BY t_*\n\
         SORT l BY nosort DESC LIMIT 1 5\nSORT l BY # BY t_*\nSORT l LIMIT 3 1\nSORT l LIMIT -5 2\nSORT l LIMIT 0 0 STORE l\nEXISTS l",
        "RPUSH l 0 -0 \\x201 0x10 inf -inf 1e2 .5\nSORT l\nRPUSH a 1\\x20\nSORT a\nRPUSH b nan\nSORT b\nRPUSH c 1e999\nSORT c",
        "RPUSH l 2 1\nSORT l STORE a STORE b\nEXISTS a\nSORT l GET store STORE by\nLRANGE by 0 -1\nSORT l STORE\nSORT_RO l STORE a\n\
         SORT l LIMIT 1\nSORT l LIMIT a 1\nCOMMAND GETKEYS SORT l GET store STORE a STORE b",
        "SELECT 3\nRPUSH l 1 2\nMSET w1 2 w2 1 a1-> x\nSORT l BY w* GET a*-> GET # STORE d\nLRANGE d 0 -1\nSELECT 0\nEXISTS d",
        "RPUSH l 1 2 3\nMSET w1 3 w2 2 w3 1\nMULTI\nSET w3 9\nDEL w1\nHSET h2 f x\nSORT l BY w* GET w* GET h*->f\nEXEC",
        "SADD s b c a\nSET w_a 2\nSORT s\nSORT s ALPHA DESC\nSORT s BY w_* GET # GET w_*\nSORT s BY nosort STORE d\nLRANGE d 0 -1",
        "SADD s b c a\nEVAL return\\x20redis.call('sort','s','by','nosort','desc') 0",
    ],
    ..Family::DEFAULT
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sorts_match_redis() {
    compare_everywhere(&SORT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_sorts_events_and_rights_match_redis() {
    let Some(redis) = Redis::start().await else { return };
    let (nodes, at) = Nodes::six_shards(3).await;
    let each = |text: fn(u32) -> String| String::from_iter((0..10_000).map(text));
    let lines = [
        &format!("SADD ids{}", each(|n| format!(" {n}"))),
        &format!("MSET{}", each(|n| format!(" w{n} {}", n * 7_919 % 1_000))),
        "SORT ids BY w* GET # GET w* DESC",
        "SORT ids BY w* STORE kept",
        "LRANGE kept 0 -1",
        "ACL SETUSER some on >secret-of-the-test +@all ~ids (+get ~*)",
        "ACL SETUSER all on >secret-of-the-test +@all %R~*",
        "AUTH some secret-of-the-test",
        "SORT ids LIMIT 0 1",
        "SORT ids BY nosort LIMIT 0 0",
        "SORT ids BY w*",
        "SORT_RO ids GET #",
        "AUTH all secret-of-the-test",
        "SORT ids LIMIT 5 2 GET w*",
    ];
    let mut replies = Vec::new();
    for port in [nodes.resp[at].parse::<std::net::SocketAddr>().unwrap().port(), redis.port] {
        let (mut client, mut listener) =
            (Client::fresh(port, "2").await, Client::fresh(port, "2").await);
        client.ask(&words("CONFIG SET notify-keyspace-events Kl")).await;
        listener.ask(&words("SUBSCRIBE __keyspace@0__:kept")).await;
        replies.push((client.ask_all(&lines.map(words), 1).await, listener.read().await));
    }
    for (at, line) in lines.iter().enumerate() {
        assert_eq!(replies[0].0[at], replies[1].0[at], "{line:.60}");
    }
    assert_eq!(replies[0].1, replies[1].1);
    nodes.stop().await;
}
