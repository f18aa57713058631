//! The deadlines of hash fields. None passes during a run.

use super::{Family, Oracle, Reply, Words, compare_everywhere};

#[rustfmt::skip]
const FIELD_TTLS: Family = Family {
    oracle: Oracle::Redis8,
    fill: "HSET $key",
    element: "m# #",
    prepare: &["HEXPIRE f:a 5000 FIELDS 2 m1 m3", "HEXPIREAT f:c 4000000000 FIELDS 3 m2 m3 m4"],
    dump: "HGETALL $key\nHTTL $key FIELDS 9 m1 m2 m3 m4 m5 m6 m7 m8 m9",
    commands: &[
        "HEXPIRE $key 0|5000|9000 NX|XX? $fields", "HPEXPIRE $key 0|7000000 NX|XX? $fields",
        "HEXPIREAT $key 1|4000000000|5000000000 NX|XX? $fields", "HPEXPIREAT $key 1|4500000000000 NX|XX? $fields",
        "HTTL|HPTTL $key $fields", "HEXPIRETIME|HPEXPIRETIME $key $fields", "HPERSIST $key $fields",
        "HGETEX $key $time|PERSIST? $fields", "HSETEX $key FNX|FXX? $time|KEEPTTL? $pairs", "HGETDEL $key $fields",
        "HSET|HSETNX|HINCRBY $key $member 3", "HDEL $key $member", "HLEN $key",
    ],
    rules: &[
        ("fields", &["FIELDS 1 $member", "FIELDS 3 $member $member $member"]),
        ("pairs", &["FIELDS 1 $member 1", "FIELDS 2 $member 1 $member 2"]),
        ("time", &["EX 0|5000", "PX 7000000", "EXAT 1|4000000000", "PXAT 4500000000000"]),
    ],
    cases: &[
        "HSET h a 1 b 2 c 3\nHSCAN h 0 NOVALUES\nHSCAN h 0 NOVALUES MATCH a NOVALUES\nHSCAN h 0 MATCH novalues\n\
         HSCAN h 0 NOVALUES COUNT\nHEXPIRE h 5000 FIELDS 1 a\nHEXPIRE h 9000 FIELDS 1 b\n\
         HEXPIRE h 7000 GT FIELDS 4 a b c x\nHEXPIRE h 8000 FIELDS 3 a b c LT\nHTTL h FIELDS 3 a b c\n\
         HINCRBYFLOAT h a 0.5\nHTTL h FIELDS 1 a\nHEXPIRE h 0 GT FIELDS 1 a\nHEXPIRE h 0 LT FIELDS 4 a a b c\nEXISTS h",
        "HEXPIRE h 9 NX XX FIELDS 1 a\nHEXPIRE h 9 NX NX NX\nHEXPIRE h 9 FIELDS 1 a FIELDS 1 b\n\
         HPEXPIREAT h 70368744177664 FIELDS 1 a\nHGETEX h EX 1 PERSIST FIELDS 1 a\nHGETEX h FIELDS 1 a EX\n\
         HSETEX h FXX FNX FIELDS 1 a 1\nHSETEX h EX 0 FIELDS 1 a 1\nEXISTS h",
    ],
    normalize: coarse_times,
    ..Family::DEFAULT
};

/// Whether a mistake has left a TTL that could end during the run.
pub fn expires_soon(command: &Words) -> bool {
    match &command[0][..] {
        b"HEXPIRE" | b"HPEXPIRE" => command.get(2).is_some_and(|ttl| ttl == b"2"),
        b"HGETEX" | b"HSETEX" => {
            command.windows(2).any(|pair| pair[0].ends_with(b"X") && pair[1] == b"2")
        }
        _ => false,
    }
}

/// Reduces a time to the TTL or the deadline of the templates that is nearest to it.
fn coarse_times(command: &Words, reply: Reply) -> Reply {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
    let (per_second, base) = match &command[0].to_ascii_uppercase()[..] {
        b"HTTL" => (1, now),
        b"HPTTL" => (1_000, now),
        b"HEXPIRETIME" => (1, 0),
        b"HPEXPIRETIME" => (1_000, 0),
        _ => return reply,
    };
    let Reply::Array(Some(times)) = reply else { return reply };
    let coarse = |reply| match reply {
        Reply::Integer(time @ 0..) => {
            let at = base + time / per_second;
            Reply::Integer((if at - now < 10_000 { at - now } else { at } + 500) / 1_000)
        }
        other => other,
    };
    Reply::Array(Some(times.into_iter().map(coarse).collect()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn field_ttls_match_redis() {
    compare_everywhere(&FIELD_TTLS).await;
}
