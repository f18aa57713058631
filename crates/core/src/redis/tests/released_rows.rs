//! Pins the declarations of the rows of levels 1 and 2. Logs and feeds hold them, so these lists never change.

use crate::redis::call::CallRow;
use crate::redis::cause::Cause;
use crate::redis::command_table::{commands, find, subcommands};
use crate::redis::pops::{IfAbandoned, may_pop};
use crate::redis::row::ChangeProof;
use crate::types::{CallEffect, Level};

/// The descriptions of the released calls that have one, sorted and joined.
fn calls(describe: impl Fn(&str, &CallRow) -> Option<String>) -> String {
    let rows = commands().iter().copied().chain(subcommands());
    let mut found: Vec<String> = rows
        .filter_map(|row| {
            describe(row.name, row.as_call().filter(|call| call.level <= Level::TWO)?)
        })
        .collect();
    found.sort();
    found.join(" ")
}

#[test]
fn calls_keep_their_effects() {
    for (effect, names) in [
        (CallEffect::Strings, "bitcount bitfield bitfield_ro bitop bitpos getbit setbit"),
        (CallEffect::Moves, "blmove brpoplpush lmove rpoplpush smove"),
        (
            CallEffect::Pops,
            "blmpop blpop brpop bzmpop bzpopmax bzpopmin lmpop lpop rpop spop zmpop zpopmax zpopmin",
        ),
        (
            CallEffect::Removes,
            "hdel lrem ltrim srem xdel xtrim zrem zremrangebylex zremrangebyrank zremrangebyscore",
        ),
        (
            CallEffect::Reads,
            "hexists hget hgetall hkeys hlen hmget hrandfield hscan hstrlen hvals lindex llen lpos lrange scard \
         sdiff sinter sintercard sismember smembers smismember srandmember sscan sunion xinfo|stream xlen \
         xrange xread xrevrange zcard zcount zdiff zinter zintercard zlexcount zmscore zrandmember zrange \
         zrangebylex zrangebyscore zrank zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore \
         zunion",
        ),
        (
            CallEffect::Adds,
            "hincrby hincrbyfloat hmset hset hsetnx linsert lpush lpushx lset rpush rpushx sadd xadd xsetid zadd \
         zincrby",
        ),
        (
            CallEffect::Stores,
            "sdiffstore sinterstore sunionstore zdiffstore zinterstore zrangestore zunionstore",
        ),
    ] {
        assert_eq!(calls(|name, call| (call.effect == effect).then(|| name.to_owned())), names);
    }
}

#[test]
fn calls_keep_their_causes() {
    let found = calls(|name, call| {
        let events = events(call.cause?, false);
        Some(if events == name { events } else { format!("{name}={events}") })
    });
    assert_eq!(
        found,
        "bitfield=setbit bitop=set hdel hincrby hincrbyfloat hmset=hset hset hsetnx=hset linsert lpop lpush \
         lpushx=lpush lrem lset ltrim rpop rpush rpushx=rpush sadd sdiffstore setbit sinterstore spop srem \
         sunionstore xadd xdel xsetid xtrim zadd zdiffstore zinterstore zpopmax zpopmin zrangestore zrem \
         zremrangebylex zremrangebyrank zremrangebyscore zunionstore"
    );
}

fn events(cause: Cause, is_removal: bool) -> String {
    Vec::from_iter(cause.events(false, is_removal).map(|event| event.name)).join("+")
}

/// In the order of the tags: the events of a change, and those of a removal.
#[test]
fn causes_keep_their_tags() {
    let causes = (0..=56).map(|tag| Cause::from_tag(tag).unwrap());
    let found = causes.map(|cause| format!("{}/{}", events(cause, false), events(cause, true)));
    assert_eq!(
        Vec::from_iter(found).join(" "),
        "set/del set+expire/del del/del expired/expired evicted/evicted rename_from/rename_from \
         move_from/move_from rename_to/del move_to/del copy_to/del restore/del expire/del persist/del \
         append/del setrange/del incrby/del incrbyfloat/del setbit/del hset/del hincrby/del hincrbyfloat/del \
         hdel/hdel+del lpush/del rpush/del lset/del linsert/del lpush+lpop/del lpush+rpop/del rpush+lpop/del \
         rpush+rpop/del lpop/lpop+del rpop/rpop+del lrem/lrem+del ltrim/ltrim+del sadd/del sinterstore/del \
         sunionstore/del sdiffstore/del srem/srem+del spop/spop+del zadd/del zincr/del zinterstore/del \
         zunionstore/del zdiffstore/del zrangestore/del zrem/zrem+del zpopmin/zpopmin+del zpopmax/zpopmax+del \
         zremrangebylex/zremrangebylex+del zremrangebyrank/zremrangebyrank+del \
         zremrangebyscore/zremrangebyscore+del xadd/del xadd+xtrim/del xtrim/del xdel/del xsetid/del"
    );
    assert_eq!((Cause::default(), Cause::from_tag(u8::MAX)), (Cause::SET, None));
}

#[test]
fn abandoned_pops_keep_their_sources() {
    let found = calls(|name, call| match call.if_abandoned {
        IfAbandoned::Finish => None,
        IfAbandoned::Cancel => Some(name.to_owned()),
        IfAbandoned::PutBack(source) => Some(format!("{name}={source:?}")),
        IfAbandoned::PutBackByKey(source) => {
            Some(format!("{name}=key,{:?}", source(&["RIGHT".into()])))
        }
    });
    assert_eq!(
        found,
        "blmove blmpop=key,ListTail blpop=key,ListHead brpop=key,ListTail brpoplpush bzmpop=key,SortedSet \
         bzpopmax=key,SortedSet bzpopmin=key,SortedSet lmove lmpop=key,ListTail lpop=ListHead rpop=ListTail \
         rpoplpush spop=Set zmpop=key,SortedSet zpopmax=SortedSet zpopmin=SortedSet"
    );
    let others = commands().iter().filter(|row| row.as_call().is_none() && may_pop(row));
    assert_eq!(Vec::from_iter(others.map(|row| row.name)), ["eval", "evalsha", "fcall"]);
}

#[test]
fn writes_keep_their_proofs_of_change() {
    for (proof, names) in [
        (ChangeProof::Status, "hmset mset psetex set setex"),
        (ChangeProof::Integer, "decr decrby hincrby hset incr incrby lpush rpush"),
        (ChangeProof::Positive, "del hdel hsetnx sadd setnx srem unlink zadd zrem"),
    ] {
        for name in names.split(' ') {
            assert_eq!(find(name.as_bytes()).unwrap().change_proof, proof, "{name}");
        }
    }
}
