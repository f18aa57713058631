//! Pins the declarations of the rows of the released levels. Logs and feeds hold them, so these lists never change.

use crate::redis::call::CallRow;
use crate::redis::cause::Cause;
use crate::redis::command_table::{commands, find, row_of, subcommands};
use crate::redis::pops::{IfAbandoned, may_pop};
use crate::redis::row::ChangeProof;
use crate::types::{CallEffect, Level};

/// The descriptions of the calls of level 2 that have one, sorted and joined.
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

fn calls_added_by(level: Level) -> String {
    let describe = |id: u16| {
        let row = row_of(id)?;
        let call = row.as_call().filter(|call| call.level == level)?;
        let cause = call.cause.map_or(String::new(), |cause| format!(",{}", events(cause, false)));
        Some(format!("{}={id},{:?}{cause}", row.name, call.effect))
    };
    Vec::from_iter((0..=u16::MAX).filter_map(describe)).join(" ")
}

#[test]
fn calls_of_level_3_keep_their_ids_effects_and_causes() {
    assert_eq!(
        calls_added_by(Level::THREE),
        "hgetdel=116,Pops,hdel hexpire=117,Expires hpexpire=118,Expires hexpireat=119,Expires hpexpireat=120,Expires \
         httl=121,Reads hpttl=122,Reads hexpiretime=123,Reads hpexpiretime=124,Reads hpersist=125,Expires \
         hgetex=126,Expires hsetex=127,Expires xreadgroup=510,Delivers, group readiness=511,Reads \
         xautoclaim=512,Delivers, xclaim=513,Delivers, xack=514,Removes, xackdel=515,Pops, xdelex=516,Pops, \
         xgroup|create=517,Adds,xgroup-create xgroup|createconsumer=518,Adds,xgroup-createconsumer \
         xgroup|delconsumer=519,Removes,xgroup-delconsumer xgroup|destroy=520,Removes,xgroup-destroy \
         xgroup|setid=521,Removes,xgroup-setid xpending=522,Reads xinfo|consumers=523,Reads xinfo|groups=524,Reads \
         pfadd=600,Strings,pfadd pfcount=601,Dumps pfmerge=602,Strings,pfadd lcs=610,Dumps geoadd=620,Adds,zadd \
         geodist=621,Reads geohash=622,Reads geopos=623,Reads georadius=624,Stores,georadiusstore \
         georadius_ro=625,Reads georadiusbymember=626,Stores,georadiusstore georadiusbymember_ro=627,Reads \
         geosearch=628,Reads geosearchstore=629,Stores,geosearchstore sort=650,Reads sort=651,Adds,sortstore \
         dump=680,Dumps restore=681,Loads,restore"
    );
}

#[test]
fn calls_of_level_4_keep_their_ids_effects_and_causes() {
    assert_eq!(
        calls_added_by(Level::FOUR),
        "json.set=700,Writes,json.set json.mset=701,Writes,json.mset json.merge=702,Writes,json.merge \
         json.del=703,Prunes,json.del json.forget=704,Prunes,json.del json.clear=705,Prunes,json.clear \
         json.toggle=706,Edits,json.toggle json.numincrby=707,Edits,json.numincrby \
         json.nummultby=708,Edits,json.nummultby json.numpowby=709,Edits,json.numpowby \
         json.strappend=710,Edits,json.strappend json.arrappend=711,Edits,json.arrappend \
         json.arrinsert=712,Edits,json.arrinsert json.arrpop=713,Prunes,json.arrpop \
         json.arrtrim=714,Prunes,json.arrtrim json.get=715,Reads json.mget=716,Reads json.resp=717,Reads \
         json.type=718,Reads json.strlen=719,Reads json.arrlen=720,Reads json.arrindex=721,Reads \
         json.objlen=722,Reads json.objkeys=723,Reads json.debug|memory=724,Reads json.mset=725,Reads \
         bf.reserve=740,Writes,bf.reserve bf.add=741,Writes,bf.add bf.madd=742,Writes,bf.add \
         bf.insert=743,Writes,bf.add bf.exists=744,Reads bf.mexists=745,Reads bf.card=746,Reads bf.info=747,Reads \
         bf.scandump=748,Reads bf.loadchunk=749,Writes,bf.loadchunk"
    );
}

fn causes_with(tags: impl IntoIterator<Item = u8>) -> String {
    let found = tags.into_iter().map(|tag| {
        let cause = Cause::from_tag(tag).unwrap();
        format!("{tag}={}/{}", events(cause, false), events(cause, true))
    });
    Vec::from_iter(found).join(" ")
}

#[test]
fn causes_of_level_3_keep_their_tags() {
    assert_eq!(
        causes_with([60, 61, 62, 63, 80, 81, 82, 83, 84, 85, 100, 101, 102, 110, 111]),
        "60=hexpire/del 61=hpersist/del 62=hexpired/hexpired+del 63=hset+hexpire/del 80=xgroup-create/del \
         81=xgroup-createconsumer/del 82=xgroup-delconsumer/del 83=xgroup-destroy/del 84=xgroup-setid/del 85=/del \
         100=pfadd/del 101=georadiusstore/del 102=geosearchstore/del 110=sortstore/del 111=/"
    );
}

#[test]
fn causes_of_level_4_keep_their_tags() {
    assert_eq!(
        causes_with((120..=133).chain(140..=142)),
        "120=json.set/del 121=json.mset/del 122=json.merge/del 123=json.del/json.del 124=json.clear/del \
         125=json.toggle/del 126=json.numincrby/del 127=json.nummultby/del 128=json.numpowby/del \
         129=json.strappend/del 130=json.arrappend/del 131=json.arrinsert/del 132=json.arrpop/del \
         133=json.arrtrim/del 140=bf.reserve/del 141=bf.add/del 142=bf.loadchunk/del"
    );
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
