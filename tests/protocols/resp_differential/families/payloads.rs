//! `DUMP` and `RESTORE`: their replies, and payloads that pass between raftcache and each oracle.

use super::{Family, Nodes, Oracle, Redis, Reply, Words, compare_everywhere, words};
use crate::resp_differential::client::Client;

/// The first byte of a payload tells its value: 0 a string, 1 a list, 2 a set with a duplicate.
const OPTIONS: Family = Family {
    cases: &[r"DUMP k
RESTORE k 0 \x00\x01\x61\x09\x00\x6f\x0c\xbe\x57\xdb\xb0\x1e\x05
GET k
TTL k
RESTORE k -1 x
RESTORE k -1 x REPLACE
RESTORE k x x REPLACE
RESTORE k 0 x REPLACE
RESTORE k 0 x FREQ
RESTORE k 0 x FREQ 256
RESTORE k 0 x IDLETIME -1
RESTORE k 0 x IDLETIME x
RESTORE k 0 x IDLETIME 1 FREQ 1
RESTORE k 0 x FREQ 1 IDLETIME 1
RESTORE k 0 \x02\x02\x01\x61\x01\x61\x09\x00\x87\x4c\x27\xe3\x96\x50\x31\x8b REPLACE
GET k
RESTORE k 4000000000000 \x01\x01\x01\x61\x09\x00\x25\x42\x03\x5f\xd9\x46\x87\xd3 replace absttl idletime 5
PEXPIRETIME k
LRANGE k 0 -1
RESTORE k 0 \x00\x01\x61\x09\x00\x6f\x0c\xbe\x57\xdb\xb0\x1e\x05 REPLACE FREQ 255
TTL k
RESTORE k 900000 \x00\x01\x61\x09\x00\x6f\x0c\xbe\x57\xdb\xb0\x1e\x05 REPLACE
PERSIST k
RESTORE k 1 \x01\x01\x01\x61\x09\x00\x25\x42\x03\x5f\xd9\x46\x87\xd3 REPLACE ABSTTL
EXISTS k
RESTORE k 1 \x01\x01\x01\x61\x09\x00\x25\x42\x03\x5f\xd9\x46\x87\xd3 ABSTTL
MULTI
RESTORE a 0 \x00\x01\x61\x09\x00\x6f\x0c\xbe\x57\xdb\xb0\x1e\x05
RESTORE b 0 \x01\x01\x01\x61\x09\x00\x25\x42\x03\x5f\xd9\x46\x87\xd3
RESTORE b 0 \x01\x01\x01\x61\x09\x00\x25\x42\x03\x5f\xd9\x46\x87\xd3
DUMP k
LLEN b
EXEC
EVAL return\x20redis.call('RESTORE','c',0,redis.call('DUMP','b')) 0
LRANGE c 0 -1"],
    ..Family::DEFAULT
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_options_match_redis() {
    compare_everywhere(&OPTIONS).await;
}

/// Gives each key `ARGV[1]` elements. With `ARGV[2]`, some fields expire.
const FILL: &str = r"
    local r = redis.call
    for n = 1, tonumber(ARGV[1]) do
        local text = n % 2 == 0 and string.format('%d', (-n) ^ (n % 5)) or string.rep('ab', n % 50) .. n
        r('APPEND', 'string', text)
        r('PFADD', 'counter', n)
        r('RPUSH', 'list', text)
        r('SADD', 'set', text)
        r('SADD', 'integers', n * 77)
        r('ZADD', 'scores', n / 4, text)
        r('HSET', 'hash', n, text)
        r('HSET', 'expiring', n, text)
        if ARGV[2] and n % 3 > 0 then r('HPEXPIREAT', 'expiring', 4e12 + n, 'FIELDS', 1, n) end
        r('XADD', 'log', n * n * n * n .. '-' .. n % 7, 'a', text, n % 3, '')
        r('XADD', 'queue', n, 'job', text)
    end
    r('XADD', 'log', '18446744073709551615-0', string.rep('f', 5000), string.rep('v', 20000))
    r('XGROUP', 'CREATE', 'empty', 'g', '$', 'MKSTREAM')
    r('XGROUP', 'CREATE', 'queue', 'g', 0)
    r('XREADGROUP', 'GROUP', 'g', 'first', 'COUNT', 2, 'STREAMS', 'queue', '>')
    r('XREADGROUP', 'GROUP', 'g', 'second', 'STREAMS', 'queue', '>')
    r('XGROUP', 'CREATECONSUMER', 'queue', 'g', 'idle')
    return r('XACK', 'queue', 'g', 3) + r('XDEL', 'queue', 2)";

/// Keys, and commands that read them.
const READS: [(&str, &str); 12] = [
    ("string", "GET @"),
    ("counter", "PFCOUNT @"),
    ("list", "LRANGE @ 0 -1"),
    ("set", "ZUNION 1 @"),
    ("integers", "ZUNION 1 @"),
    ("scores", "ZRANGE @ 0 -1 WITHSCORES"),
    ("hash", "HGETALL @"),
    ("log", "XRANGE @ - +"),
    ("log", "XREVRANGE @ + -"),
    ("empty", "XINFO GROUPS @"),
    ("queue", "XINFO STREAM @ FULL COUNT 0"),
    ("expiring", "HPEXPIRETIME @ FIELDS 4 1 2 3 599"),
];

/// Without the order of a hash, and the facts of a stream that a payload does not fix.
fn comparable(reply: Reply, read: &str) -> Reply {
    let Reply::Array(Some(items)) = reply else { return reply };
    let mut pairs = Vec::from_iter(items.chunks(2));
    if read.starts_with("HGETALL") {
        pairs.sort();
    }
    let varies = |name: &[u8]| name.starts_with(b"radix-tree") || name == b"active-time";
    pairs.retain(|pair| !pair[0].bulk().is_some_and(varies));
    Reply::Array(Some(pairs.concat().into_iter().map(|item| comparable(item, read)).collect()))
}

async fn copy(from: &mut Client, key: &str, to: &mut Client, new_key: &str) -> Reply {
    let payload = from.ask(&words(&format!("DUMP {key}"))).await;
    let mut restore = words(&format!("RESTORE {new_key} 0 - REPLACE"));
    restore[3] = payload.bulk().unwrap_or_else(|| panic!("{key}: {payload:?}")).to_vec();
    to.ask(&restore).await
}

async fn read_as(client: &mut Client, read: &str, key: &str) -> Reply {
    let reply = client.ask(&words(&read.replace('@', key))).await;
    assert_eq!(reply.error(), None, "{read}");
    comparable(reply, read)
}

/// Copies each key of the oracle to raftcache and back.
async fn round_trip(oracle: Oracle, ports: [u16; 2], protocol: &str, size: &str) {
    let (mut ours, mut theirs) =
        (Client::fresh(ports[0], protocol).await, Client::fresh(ports[1], "2").await);
    let mut reader = Client::connect(ports[0]).await.unwrap();
    theirs.ask(&words("CONFIG SET sanitize-dump-payload yes")).await;
    let has_deadlines = oracle != Oracle::Redis7;
    let mut fill: Words = ["EVAL", FILL, "0", size].map(Vec::from).into();
    fill.extend(has_deadlines.then(Vec::new));
    assert_eq!(theirs.ask(&fill).await, Reply::Integer(2));
    for (key, read) in READS.into_iter().filter(|(key, _)| has_deadlines || *key != "expiring") {
        let case = format!("{oracle:?}, {key} of {size}");
        assert_eq!(copy(&mut theirs, key, &mut ours, key).await.error(), None, "{case}");
        let expected = read_as(&mut theirs, read, key).await;
        // The versions of Redis differ in the fields of this reply.
        let shared = if key == "queue" { "XPENDING @ g" } else { read };
        assert_eq!(
            read_as(&mut reader, shared, key).await,
            read_as(&mut theirs, shared, key).await,
            "{case}"
        );
        let back = copy(&mut ours, key, &mut theirs, "back").await;
        if (oracle, key) == (Oracle::Valkey9, "expiring") {
            assert_eq!(back.error(), Some("ERR DUMP payload version or checksum are wrong"));
        } else {
            assert_eq!(
                (back.error(), read_as(&mut theirs, read, "back").await),
                (None, expected),
                "{case}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn payloads_pass_both_ways() {
    let (_node, one_shard) = crate::resp_differential::lua::node().await;
    let (nodes, at) = Nodes::six_shards(3).await;
    let six_shards = nodes.resp[at].parse::<std::net::SocketAddr>().unwrap().port();
    for oracle in [Oracle::Redis7, Oracle::Redis8, Oracle::Valkey9] {
        let Some(redis) = Redis::start_as(oracle).await else { continue };
        for (port, protocols) in [(one_shard, ["2", "3"]), (six_shards, ["3", "2"])] {
            for (protocol, size) in protocols.into_iter().zip(["6", "600"]) {
                round_trip(oracle, [port, redis.port], protocol, size).await;
            }
        }
    }
    nodes.stop().await;
}
