//! Lua scripts and the bit commands. They need a controller, so our side is a real node.

use raftcache_core::types::script::ScriptSha;
use raftcache_test_support::harness::{ProcessCluster, Shape};

use super::both::differences;
use super::client::{Words, words};
use super::generate::Generator;
use super::pair::Pair;
use super::redis::Redis;
use super::{COMMANDS_DEFAULT, ROUND, first_difference, report, variable};

/// A real node is slower than the service of one shard, so it gets this fraction of the commands.
const COMMANDS_DIVISOR: usize = 4;

/// Scripts of the kinds that libraries send, each with the arguments of its calls.
const TYPICAL: &[(&str, &[&str])] = &[
    // A lock with an owner.
    (
        "if redis.call('set', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) then return 1 end
         if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) + 1 end
         return nil",
        &["1 lock me 600000", "1 lock you 600000", "1 lock me 600000", "1 lock you soon"],
    ),
    // A rate limiter with a fixed window.
    (
        "local used = redis.call('incrby', KEYS[1], ARGV[1])
         if used == tonumber(ARGV[1]) then redis.call('expire', KEYS[1], ARGV[2]) end
         return {used <= 5, used, redis.call('pttl', KEYS[1]) > 0}",
        &["1 rate 3 600", "1 rate 3 600", "1 rate x 600", "1 rate 1"],
    ),
    // A token bucket in JSON.
    (
        "local stored, now = redis.call('get', KEYS[1]), tonumber(ARGV[1])
         local bucket = stored and cjson.decode(stored) or {2, now}
         local tokens = math.min(2, bucket[1] + (now - bucket[2]) / 3)
         if tokens < 1 then return redis.error_reply('LIMITED wait ' .. math.ceil(3 - 3 * tokens)) end
         redis.call('set', KEYS[1], cjson.encode({tokens - 1, now}))
         return {tostring(tokens), redis.call('get', KEYS[1])}",
        &["1 bucket 10", "1 bucket 11", "1 bucket 12", "1 bucket 20"],
    ),
    // A transfer. The write before an error stays.
    (
        "redis.call('decrby', KEYS[1], ARGV[1])
         redis.call('incrby', KEYS[2], ARGV[2])
         return redis.call('mget', unpack(KEYS))",
        &["2 a b 5 5", "2 a b 5 five", "3 a b c 0 0"],
    ),
    // A Bloom filter.
    (
        "local digest, seen = redis.sha1hex(ARGV[1]), 0
         for at = 1, 9, 4 do
           local offset = bit.band(tonumber(digest:sub(at, at + 3), 16), 1023)
           seen = seen + redis.call('setbit', KEYS[1], offset, 1)
         end
         return {seen == 3, redis.call('bitcount', KEYS[1])}",
        &["1 filter one", "1 filter two", "1 filter one"],
    ),
    // Binary records.
    (
        "redis.call('append', KEYS[1], struct.pack('>I2s', #ARGV, cmsgpack.pack(ARGV)))
         local count, packed = struct.unpack('>I2s', redis.call('get', KEYS[1]))
         return {count, cmsgpack.unpack(packed), redis.call('get', KEYS[1])}",
        &["1 log a b", "1 log c"],
    ),
    // A flush of one prefix, over old keys and the script's own.
    (
        "for n = 1, 40 do redis.call('set', ARGV[1] .. n, n) end
         local cursor, deleted = 0, 0
         repeat
           local page = redis.call('scan', cursor, 'match', ARGV[2], 'count', 3, 'type', 'string')
           for _, key in ipairs(page[2]) do deleted = deleted + redis.call('del', key) end
           cursor = tonumber(page[1])
         until cursor == 0
         return {deleted, redis.call('dbsize'), #redis.call('keys', '*'), type(redis.call('randomkey'))}",
        &["0 a: none", "0 b: a:1*", "0 a: ?:2*", "0 c: *"],
    ),
    // Probes of the environment.
    (
        "redis.replicate_commands()
         redis.log(redis.LOG_DEBUG, 'probe')
         return {#redis.call('time'), redis.call('ping'), _VERSION, (pcall(unpack, {}, 1, 9000))}",
        &["0"],
    ),
    (
        "redis.setresp(3)
         return {redis.call('get', KEYS[1]) == nil, false, {map = {a = {double = 0.25}}}}",
        &["1 absent"],
    ),
    ("#!lua flags=no-writes\nreturn redis.call(unpack(ARGV))", &["0 get k", "0 set k v", "0 get"]),
];

pub async fn node() -> (ProcessCluster, u16) {
    let cluster =
        ProcessCluster::start(Shape { nodes: 1, shards: 1, ..Shape::new("memory") }).await;
    let port = cluster.members[0].resp.parse::<std::net::SocketAddr>().unwrap().port();
    (cluster, port)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_scripts_and_bit_commands_are_answered_as_redis_does() {
    let Some(redis) = Redis::start().await else { return };
    let (_node, port) = node().await;
    let mut pair = Pair::connect(port, redis.port).await;
    let first_seed = variable("RAFTCACHE_SEED").unwrap_or_else(rand::random);
    let count = variable("RAFTCACHE_DIFFERENTIAL").map_or(COMMANDS_DEFAULT, |n| n as usize);
    for round in 0..count.div_ceil(COMMANDS_DIVISOR * ROUND) {
        let seed = first_seed.wrapping_add(round as u64);
        let protocol = 2 + seed % 2;
        println!("RAFTCACHE_SEED={seed}, RESP{protocol}");
        for client in [&mut pair.ours, &mut pair.theirs] {
            assert_eq!(client.ask(&words(&format!("HELLO {protocol}"))).await.error(), None);
        }
        let mut commands = vec![words("SCRIPT FLUSH")];
        commands.extend(Generator::new(seed).scripts_and_bits(ROUND));
        if let Some((at, difference)) = first_difference(&mut pair, &commands).await {
            report(&mut pair, seed, &commands[..=at], difference).await;
        }
    }
}

/// Runs each call by text and by digest, outside and inside a transaction.
fn commands_of(script: &str, calls: &[&str]) -> Vec<Words> {
    let sha = ScriptSha::of(script.as_bytes()).to_string();
    let all = |name: &str, script: &str| -> Vec<Words> {
        let head: Words = vec![name.into(), script.into()];
        calls.iter().map(|call| [head.clone(), words(call)].concat()).collect()
    };
    let exists = words(&format!("SCRIPT EXISTS {sha} nosuch"));
    let load = [words("SCRIPT LOAD"), vec![script.into()]].concat();
    [
        vec![words("SCRIPT FLUSH"), exists.clone()],
        all("EVALSHA", &sha),
        all("EVAL", script),
        vec![exists.clone()],
        all("EVALSHA_RO", &sha),
        vec![words("SCRIPT FLUSH"), words("MULTI"), load, exists],
        all("EVALSHA", &sha),
        vec![words("EXEC")],
    ]
    .concat()
}

pub async fn typical_differences(ours: u16, theirs: u16) -> Vec<String> {
    let mut differ = Vec::new();
    for (script, calls) in TYPICAL {
        differ.extend(differences(ours, theirs, &commands_of(script, calls)).await);
    }
    differ
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn typical_scripts_are_answered_as_redis_does() {
    let Some(redis) = Redis::start().await else { return };
    let (_node, port) = node().await;
    let mut differ = typical_differences(port, redis.port).await;
    // One script a line: where Luau and Lua 5.1 could differ.
    let eval = |script: &str| -> Words { vec!["EVAL".into(), script.into(), "0".into()] };
    let dialect = Vec::from_iter(include_str!("lua_dialect.txt").lines().map(eval));
    differ.extend(differences(port, redis.port, &dialect).await);
    assert!(differ.is_empty(), "{}", differ.join("\n"));
}
