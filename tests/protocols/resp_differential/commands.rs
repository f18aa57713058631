//! What `COMMAND` tells of the commands that both servers have.

use std::collections::BTreeSet;

use raftcache_core::redis::command_table;
use raftcache_test_support::one_shard as ours;

use crate::resp_differential::client::{Client, words};
use crate::resp_differential::redis::{Oracle, Redis};
use crate::resp_differential::reply::Reply;

/// Rows that follow a later version than the oldest that has them.
const OF_REDIS_8: [&str; 2] = ["zrank", "zrevrank"];

/// Command lines for `COMMAND GETKEYS`.
const CALLS: &[&str] = &[
    "set k v",
    "SET k v Get",
    "get k",
    "mset a 1 b 2",
    "del a b",
    "rename a b",
    "renamenx a b",
    "copy a b",
    "getex k",
    "getdel k",
    "getset k v",
    "incr k",
    "append k v",
    "setrange k 1 v",
    "expire k 1",
    "exists a b",
    "touch a",
    "strlen k",
    "msetnx a 1",
    "setnx a 1",
    "watch a",
    "object encoding k",
    "memory usage k",
    "persist k",
    "mget a b",
    "psetex a 1 v",
    "bitop and a b c",
    "bitfield k overflow sat get u8 0",
    "bitfield k get u8 0 incrby u8 0 1",
    "bitfield k get u8",
    "eval s 2 a b c",
    "evalsha_ro s 1 a",
    "eval s 0",
    "blpop a b 0",
    "blmpop 0 2 a b left",
    "lmove a b left left",
    "sdiffstore d a b",
    "sintercard 3 a b",
    "zunionstore d 2 a b weights 1 2",
    "zunionstore d 0 a",
    "xread count 1 streams a b 0 0",
    "xinfo stream k",
    "sort k by w* limit 0 1 store d",
    "sort_ro k get store",
    "xreadgroup group g c noack streams a b > >",
    "nope a",
    "object help",
    "config get x",
    "get a b",
    "ping a",
];

fn sorted(reply: &Reply) -> Vec<String> {
    let mut words: Vec<String> =
        reply.array().expect("a list").iter().map(|word| format!("{word:?}")).collect();
    words.sort();
    words
}

/// Keys' positions, ACL categories, and how each key is used. For collections, also the flags.
fn told(reply: &Reply) -> String {
    let Some([Reply::Array(Some(fields))]) = reply.array() else { panic!("{reply:?}") };
    // Redis calls the place of `SORT`'s further keys unknown. `CALLS` compares the keys themselves.
    if fields[0].text().starts_with("sort") {
        return format!("{:?} {:?}", &fields[1..6], sorted(&fields[6]));
    }
    let uses: Vec<Vec<String>> = fields[8]
        .array()
        .expect("key specifications")
        .iter()
        .map(|spec| {
            let fields = spec.array().expect("fields");
            let at = fields.iter().position(|field| field.bulk() == Some(b"flags"));
            sorted(&fields[at.expect("flags") + 1])
        })
        .collect();
    let told = format!("{:?} {:?} {:?} {uses:?}", fields[1], &fields[3..6], sorted(&fields[6]));
    if !["@hash", "@list", "@set", "@sortedset", "@stream"].iter().any(|group| told.contains(group))
    {
        return told;
    }
    // Our scripts may call blocking pops.
    let mut flags = sorted(&fields[2]);
    flags.retain(|flag| flag != "+noscript");
    // The last four fields of a specification locate its keys.
    let specs = fields[8].array().into_iter().flatten();
    let searches: Vec<_> = specs.map(|spec| spec.array()?.last_chunk::<4>()).collect();
    format!("{told} {flags:?} {searches:?}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_are_told_of_as_redis_does() {
    let Some(redis) = Redis::start().await else { return };
    let node = ours::serve().await;
    let mut ours = Client::connect(node.port).await.unwrap();
    let mut theirs = Client::connect(redis.port).await.unwrap();
    let all = command_table::commands()
        .iter()
        .copied()
        .chain(command_table::subcommands())
        .map(|command| command.name);
    let mut differ = Vec::new();
    let Some(newer) = Redis::start_as(Oracle::Redis8).await else { return };
    let mut newer = Client::connect(newer.port).await.unwrap();
    for name in all {
        let ask = words(&format!("COMMAND INFO {name}"));
        let is_known = |reply: &Reply| reply.array().unwrap()[0].array().is_some();
        let mut theirs = theirs.ask(&ask).await;
        if !is_known(&theirs) || OF_REDIS_8.contains(&name) {
            theirs = newer.ask(&ask).await;
        }
        // `WAITAOF` has the categories of `WAIT`, which is not in `@blocking` in Redis 7.0.
        if !is_known(&theirs) || name == "waitaof" {
            continue;
        }
        let (ours, theirs) = (told(&ours.ask(&ask).await), told(&theirs));
        if ours != theirs {
            differ.push(format!("{name}\n  ours:  {ours}\n  Redis: {theirs}"));
        }
    }
    assert!(differ.is_empty(), "{}", differ.join("\n"));
    for call in CALLS {
        for sub in ["GETKEYS", "GETKEYSANDFLAGS"] {
            let ask = words(&format!("COMMAND {sub} {call}"));
            assert_eq!(ours.ask(&ask).await, theirs.ask(&ask).await, "COMMAND {sub} {call}");
        }
    }
}

/// The keywords anywhere in a reply of `COMMAND DOCS`.
fn keywords(docs: &Reply) -> BTreeSet<String> {
    let items = docs.array().unwrap_or_default();
    let own = items.chunks(2).filter(|pair| pair[0].bulk() == Some(b"token"));
    own.map(|pair| pair[1].text().to_uppercase()).chain(items.iter().flat_map(keywords)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_command_of_valkey_is_served_with_its_options_or_refused_with_advice() {
    let Some(valkey) = Redis::start_as(Oracle::Valkey9).await else { return };
    let node = ours::serve().await;
    let mut ours = Client::connect(node.port).await.unwrap();
    let mut theirs = Client::connect(valkey.port).await.unwrap();
    let mut missing = BTreeSet::new();
    for name in theirs.ask(&words("COMMAND LIST")).await.array().unwrap().iter().map(Reply::text) {
        let ask = words(&format!("COMMAND DOCS {name}"));
        let (docs, line) = (ours.ask(&ask).await, name.to_uppercase().replace('|', " "));
        if docs.array().unwrap().is_empty() {
            let (reply, refusal) =
                (ours.ask(&words(&line)).await, format!("'{line}' is not served"));
            if !reply.error().is_some_and(|text| text.contains(&refusal) && text.contains("; ")) {
                missing.insert(line);
            }
        } else if command_table::find(name.as_bytes()).is_none_or(|row| row.subcommands.is_empty())
        {
            let options = &keywords(&theirs.ask(&ask).await) - &keywords(&docs);
            missing.extend(options.iter().map(|option| format!("{line} {option}")));
        }
    }
    assert_eq!(Vec::from_iter(missing), ["SCRIPT DEBUG SYNC", "SCRIPT DEBUG YES"]);
}
