//! The keyspace events of each command.

use super::*;
use crate::redis::command_table::row_of;
use crate::shard::machine::tests::restored_payloads::{dump, restore};
use crate::types::RespValue;

/// Commands in sequence, with the class and name of their events. Redis 7.0 has the same events, in another order for
/// `RENAME`, `MOVE` and `SMOVE`.
const SESSION: &str = "\
set a 1 => n:new $:set
set a 2 ex 90 => $:set g:expire
set a 3 keepttl => $:set
set a 4 nx =>
persist a => g:persist
getex a ex 90 => g:expire
decr a => $:incrby
incrbyfloat a 1 => $:incrbyfloat
increx limit ex 9 => n:new $:incrby g:expire
increx limit ubound 1 =>
increx limit byfloat 1 persist => $:incrbyfloat g:persist
increx limit exat 1 => g:del
append a 1 => $:append
setrange a 0 1 => $:setrange
setbit a 0 1 => $:setbit
bitfield a set u8 0 1 => $:setbit
bitop not b a => n:new $:set
bitop not b absent => g:del
copy a b => n:new g:copy_to
expire b -1 => g:del
rename a b => g:rename_from n:new g:rename_to
move b 1 => g:move_from n:new g:move_to
pfadd p a => n:new $:pfadd
pfadd p a =>
pfmerge p absent => $:pfadd
bf.reserve f 0.01 10 => n:new d:bf.reserve
bf.add f a => d:bf.add
bf.add f a =>
bf.madd f a b c => d:bf.add
bf.insert f items d => d:bf.add
bf.loadchunk f 2 x => d:bf.loadchunk
geoadd g 1 1 a => n:new z:zadd
georadius g 1 1 1 km =>
georadius g 1 1 1 km store p => z:georadiusstore
georadiusbymember g a 1 km store p => z:georadiusstore
geosearchstore p g frommember a byradius 1 km => z:geosearchstore
georadius g 9 9 1 km store p => g:del
geosearchstore g g fromlonlat 9 9 byradius 1 km => g:del
json.set j $ [1,true,\"s\"] => n:new d:json.set
json.set j $[0] 1 => d:json.set
json.set j $ 1 nx =>
json.mset j $[0] 2 k $ 1 => d:json.mset n:new d:json.mset
json.merge k $ {} => d:json.merge
json.numincrby j $[0] 1 => d:json.numincrby
json.numincrby j $[1] 1 =>
json.nummultby j $[0] 2 => d:json.nummultby
json.numpowby j $[0] 2 => d:json.numpowby
json.toggle j $[1] => d:json.toggle
json.strappend j $[2] \"t\" => d:json.strappend
json.arrappend j $ 1 => d:json.arrappend
json.arrinsert j $ 0 1 => d:json.arrinsert
json.arrpop j => d:json.arrpop
json.arrtrim j $ 0 1 => d:json.arrtrim
json.del j $[0] => d:json.del
json.clear j => d:json.clear
json.clear j =>
json.del j => d:json.del
json.forget k => d:json.del
hset h a 1 => n:new h:hset
hmset h a 2 => h:hset
hsetnx h b 1 => h:hset
hincrby h a 1 => h:hincrby
hincrbyfloat h a 1 => h:hincrbyfloat
hexpire h 9 fields 1 a => h:hexpire
hpexpire h 9 nx fields 1 a =>
hexpireat h 9000000000 fields 1 a => h:hexpire
hpersist h fields 1 a => h:hpersist
hgetex h persist fields 1 a =>
hgetex h ex 9 fields 1 a => h:hexpire
hsetex h ex 9 fields 1 c 1 => h:hset h:hexpire
hpexpireat h 1 fields 1 c => h:hdel
hsetex gone ex 0 fields 1 c 1 => n:new h:hset h:hdel g:del
hgetdel h fields 1 c =>
hgetdel h fields 1 a => h:hdel
hdel h a b => h:hdel g:del
hgetdel h fields 1 a =>
rpush l 1 2 3 4 5 6 7 8 9 => n:new l:rpush
lpush l 0 => l:lpush
lpushx l 0 => l:lpush
rpushx l 0 => l:rpush
lset l 0 x => l:lset
linsert l before x y => l:linsert
lrem l 0 y => l:lrem
lpop l => l:lpop
rpop l => l:rpop
blpop l 1 => l:lpop
brpop l 1 => l:rpop
lmpop 1 l right => l:rpop
blmpop 1 1 l left => l:lpop
lmove l m left right => n:new l:rpush l:lpop
rpoplpush m l => l:lpush l:rpop g:del
blmove l l left right 1 => l:rpush l:lpop
brpoplpush l l 1 => l:lpush l:rpop
ltrim l 1 0 => l:ltrim g:del
sadd s 1 2 3 => n:new s:sadd
sadd s 1 =>
srem s 3 => s:srem
smove s t 2 => n:new s:sadd s:srem
sunionstore t s => s:sunionstore
sinterstore t s => s:sinterstore
sdiffstore t s => s:sdiffstore
sdiffstore t s s => g:del
spop s => s:spop g:del
zadd z 1 a 2 b 3 c 4 d 5 e 6 f 7 g 8 h 9 i 10 j => n:new z:zadd
zadd z incr 1 j => z:zincr
zincrby z 1 j => z:zincr
zunionstore y 1 z => n:new z:zunionstore
zinterstore y 1 z => z:zinterstore
zdiffstore y 1 z => z:zdiffstore
zrangestore y z 0 1 => z:zrangestore
del y => g:del
zrem z a => z:zrem
zremrangebyscore z 2 2 => z:zremrangebyscore
zremrangebyrank z 0 0 => z:zremrangebyrank
zpopmin z => z:zpopmin
zpopmax z => z:zpopmax
bzpopmin z 1 => z:zpopmin
bzpopmax z 1 => z:zpopmax
zmpop 1 z max => z:zpopmax
bzmpop 1 1 z min => z:zpopmin
zremrangebylex z - + => z:zremrangebylex g:del
xadd x 1 a b => n:new t:xadd
xadd x maxlen 1 2 a b => t:xadd t:xtrim
xadd x 3 a b => t:xadd
xdel x 2 => t:xdel
xtrim x maxlen 0 => t:xtrim
xsetid x 9 => t:xsetid
xadd x 10 a b => t:xadd
xadd x 11 a b => t:xadd
xgroup create x g 0 => t:xgroup-create
xgroup createconsumer x g c => t:xgroup-createconsumer
xreadgroup group g c streams x > =>
xclaim x g d 0 10 => t:xgroup-createconsumer
xautoclaim x g d 0 0 =>
xnack x g fail ids 1 10 =>
xcfgset x idmp-duration 5 =>
xack x g 10 =>
xackdel x g ids 1 11 => t:xdel
xdelex x ids 1 10 => t:xdel
xgroup setid x g $ => t:xgroup-setid
xgroup delconsumer x g c => t:xgroup-delconsumer
xgroup destroy x g => t:xgroup-destroy
";

fn events(machine: &Machine, from: Point) -> String {
    let events = key_effects(read(machine, &request(from, Detail::Keys)))
        .flat_map(|effect| effect.cause.events(effect.is_new, effect.kind != EffectKind::Set));
    Vec::from_iter(events.map(|event| format!("{}:{}", char::from(event.class), event.name)))
        .join(" ")
}

#[test]
fn commands_have_the_events_of_redis() {
    [Level::FLOOR, Level::MAX].into_iter().for_each(check_session);
}

fn check_session(level: Level) {
    let mut machine = Machine { level, ..shard() };
    for (line, expected) in SESSION.lines().map(|line| line.split_once(" =>").unwrap()) {
        let from = end(&machine);
        assert!(!matches!(redis(&mut machine, line), RespValue::Error(_)), "{line}");
        assert_eq!(events(&machine, from), expected.trim(), "{line}");
    }
    must(&mut machine, "del f");
    must(&mut machine, "set a 1");
    let from = end(&machine);
    tick(&mut machine, 90_000);
    run(&mut machine, Command::SetLimit(SetLimit { bytes_max: 1 }));
    assert_eq!(events(&machine, from), "x:expired e:evicted e:evicted");
}

#[test]
fn hgetdel_of_the_last_field_deletes_the_key() {
    let mut machine = shard();
    must(&mut machine, "hset h a 1");
    let from = end(&machine);
    must(&mut machine, "hgetdel h fields 1 a");
    assert_eq!(events(&machine, from), "h:hdel g:del");
}

#[test]
fn fields_that_expire_have_events() {
    let mut machine = shard();
    must(&mut machine, "hsetex h px 10 fields 2 a 1 b 1");
    must(&mut machine, "hsetex h px 20 fields 1 c 1");
    let start_ms = machine.log_time_ms();
    for (after_ms, expected) in [(9, ""), (10, "h:hexpired"), (20, "h:hexpired g:del")] {
        let from = end(&machine);
        tick(&mut machine, start_ms + after_ms);
        assert_eq!(events(&machine, from), expected);
    }
}

#[test]
fn restore_has_one_event_whatever_its_ttl() {
    let mut machine = shard();
    must(&mut machine, "rpush a 1");
    let (payload, from) = (dump(&mut machine, "a"), end(&machine));
    for options in ["0 @", "90 @ replace", "1 @ replace absttl", "1 @ absttl"] {
        assert_eq!(restore(&mut machine, &format!("restore b {options}"), &payload), None);
    }
    assert_eq!(events(&machine, from), "n:new g:restore g:restore g:del");
}

/// `SORT` needs a script's host, so the differential test compares its events. `RESTORE` needs binary data.
#[test]
fn every_call_row_that_writes_has_a_line() {
    for row in (0..=u16::MAX)
        .filter_map(row_of)
        .filter(|row| row.writes && !matches!(row.name, "sort" | "restore"))
    {
        assert!(SESSION.contains(&format!("\n{} ", row.name.replace('|', " "))), "{}", row.name);
    }
}
