//! The options and commands that Redis 8.2 to 8.8 add to strings, sorted sets and streams.

use super::consumer_groups::normalize;
use super::{Family, Oracle, Reply, Words, compare_everywhere};

#[rustfmt::skip]
const STRINGS: Family = Family {
    oracle: Oracle::Redis8,
    commands: &[
        "BITOP DIFF|DIFF1|ANDOR|ONE $key $key+",
        "SETRANGE $key 0|3|4090|9000 $member",
        "INCREX n:1|n:2|$key $integer? SATURATE? $lower? $upper? $expiry?",
        "GET|PEXPIRETIME n:1|n:2",
    ],
    generic: &["DEL $key|n:1"],
    rules: &[
        ("integer", &["BYINT 0|2|-3|9223372036854775807|-9223372036854775808"]),
        ("lower", &["LBOUND -5|0|3"]),
        ("upper", &["UBOUND 0|4|100"]),
        ("expiry", &["EXAT 1|9000000000 ENX?", "PXAT 9100000000000 ENX?", "PERSIST"]),
    ],
    cases: &[
        // Fixed, because the sums of large floats differ from those of Redis's `long double`.
        "INCREX f BYFLOAT 0.5\nINCREX f BYFLOAT -1.25 LBOUND 0\nINCREX f BYFLOAT -1.25 LBOUND -0.5 SATURATE\n\
         INCREX f BYFLOAT 3 UBOUND 2.5 EX 500\nINCREX f BYFLOAT 3 UBOUND 4 SATURATE PERSIST\nTTL f\nGET f\n\
         INCREX f BYFLOAT 1 LBOUND 5 UBOUND 4\nINCREX f BYFLOAT UBOUND 4\nINCREX f\nRPUSH l a\nBITOP ONE l none\nEXISTS l",
        "HSET h f v\nBITOP AND h none\nEXISTS h\nSADD s m\nBITOP NOT s none\nEXISTS s",
        "INCREX n ENX\nINCREX n PERSIST ENX\nINCREX n EX 0\nINCREX n EX x\nINCREX n EX 1 EX 2\nINCREX n BYINT 1 BYFLOAT 2\n\
         INCREX n SATURATE SATURATE\nINCREX n LBOUND x\nINCREX n UBOUND 1.5\nINCREX n BYINT 1.5\nINCREX n BYINT\n\
         INCREX n BYFLOAT x\nINCREX n BYFLOAT inf\nINCREX n BYFLOAT 1 LBOUND x\nINCREX n EX 9223372036854775807\n\
         INCREX n BYFLOAT 1 LBOUND -inf UBOUND inf\nINCREX n EX 500\nINCREX n EX 900 ENX\nTTL n\nSET n inf\n\
         INCREX n BYFLOAT 1\nSET n 9223372036854775807\nINCREX n BYINT 0 UBOUND -9223372036854775808 SATURATE",
    ],
    normalize: round_deadline,
    ..Family::DEFAULT
};

/// A deadline is stored in log time, so it may come back some milliseconds off.
fn round_deadline(command: &Words, reply: Reply) -> Reply {
    match reply {
        Reply::Integer(ms @ 1..) if command[0] == b"PEXPIRETIME" => {
            Reply::Integer(ms.saturating_add(50_000) / 100_000)
        }
        other => other,
    }
}

const SORTED_SETS: Family = Family {
    oracle: Oracle::Redis8,
    fill: "ZADD $key",
    element: "#.5 m#",
    dump: "ZRANGE $key 0 -1 WITHSCORES",
    commands: &[
        "ZUNION|ZINTER $counted AGGREGATE COUNT WITHSCORES?",
        "ZUNIONSTORE|ZINTERSTORE $key 2 $key $key AGGREGATE COUNT WEIGHTS 0|2|-1.5 3|0.25",
        "ZADD $key 7 $member",
    ],
    generic: &["TYPE $key"],
    normalize: by_value,
    ..Family::DEFAULT
};

/// For a few large scores, Redis 8 prints other digits of the same number.
fn by_value(_: &Words, mut reply: Reply) -> Reply {
    fn reprint(reply: &mut Reply) {
        let number = |text: &[u8]| String::from_utf8_lossy(text).parse::<f64>().ok();
        match reply {
            Reply::Bulk(Some(text)) => {
                if let Some(score) = number(text) {
                    *text = score.to_string().into();
                }
            }
            Reply::Other(',', text, _) => {
                if let Some(score) = number(text.as_ref()) {
                    *text = score.to_string().into();
                }
            }
            Reply::Array(Some(items)) => items.iter_mut().for_each(reprint),
            _ => {}
        }
    }
    reprint(&mut reply);
    reply
}

/// `CLAIM` has only fixed cases: within one millisecond, Redis orders entries by their delivery, and raftcache by id.
#[rustfmt::skip]
const STREAMS: Family = Family {
    oracle: Oracle::Redis8,
    fill: "XADD $key #-1 f v#",
    prepare: &[
        "XGROUP CREATE $key g 0", "XGROUP CREATE $key h 0", "XREADGROUP GROUP g c COUNT 5 STREAMS $key >",
        "XREADGROUP GROUP h d COUNT 300 NOACK STREAMS $key >",
    ],
    dump: "XRANGE $key - +\nXPENDING $key g - + 1000\nXPENDING $key h",
    commands: &[
        "XADD $key $rule $trim? 700-* f $member",
        "XTRIM $key $trim $rule",
        "XACK $key g $id+",
        "XNACK $key g|g|h|new SILENT|FAIL|FATAL IDS 2 $id $id $retries? FORCE?",
        "XREADGROUP GROUP g|h c COUNT 2 STREAMS $key >",
        "XPENDING $key g|h $idle? - + 10 c?",
        "XCLAIM $key g d 0|100000 $id+",
        "XAUTOCLAIM $key g d 100000 0",
        "XINFO CONSUMERS $key g",
    ],
    generic: &["TYPE $key"],
    rules: &[
        ("rule", &["KEEPREF|DELREF|ACKED|ACKED"]),
        ("trim", &["MAXLEN 0|3|5|597", "MINID 3|5-1|400"]),
        ("id", &["1-1|2-1|3-1|4-1", "3-1|5-1|6-1|300-1|600-1"]),
        ("retries", &["RETRYCOUNT 0|7"]),
        ("idle", &["IDLE 0|100000"]),
    ],
    cases: &[
        "XADD k 1 f v\nXADD k 2 f v\nXADD k 3 f v\nXADD k 4 f v\nXADD k 5 f v\nXGROUP CREATE k g 0\n\
         XREADGROUP GROUP g c COUNT 4 CLAIM 100000 STREAMS k >\nXCLAIM k g c 0 3 IDLE 550000\nXCLAIM k g c 0 1 IDLE 250000\n\
         XNACK k g FAIL IDS 1 4\nXINFO STREAM k FULL\nXREADGROUP GROUP g d COUNT 2 CLAIM 100000 STREAMS k >\n\
         XREADGROUP GROUP g d CLAIM 100000 NOACK STREAMS k >\nXPENDING k g - + 9\nXNACK k g FATAL IDS 2 1 2\nXDEL k 1\n\
         XREADGROUP GROUP g e CLAIM 100000 BLOCK 0 STREAMS k >\nXREADGROUP GROUP g e CLAIM 100000 BLOCK 1 STREAMS k >\n\
         XREADGROUP GROUP g e CLAIM 0 STREAMS k 0\nXPENDING k g\nXREADGROUP GROUP g e CLAIM -1 STREAMS k >\n\
         XREADGROUP GROUP g e CLAIM x STREAMS k >\nXREAD CLAIM 1 STREAMS k 0",
        "XNACK k g x IDS 1 1\nXGROUP CREATE k g 0 MKSTREAM\nXNACK k g x IDS 1 1\nXNACK k g FAIL IDS 0 1\n\
         XNACK k g FAIL IDS 2 1\nXNACK k g FAIL IDS 1 x\nXNACK k g FAIL FORCE FORCE FORCE\n\
         XNACK k g FAIL IDS 1 1 RETRYCOUNT -1\nXNACK k g FAIL IDS 1 1 RETRYCOUNT\nXTRIM k MAXLEN 0 ACKED KEEPREF",
        // With a last id in the future, `*` gives both servers the same ids.
        "XCFGSET k\nXADD k 99999999999999-1 f v\nXCFGSET k\nXCFGSET k IDMP-MAXSIZE 0\nXCFGSET k IDMP-DURATION 86401\n\
         XCFGSET k IDMP-DURATION\nXCFGSET k IDMP-MAXSIZE 2 IDMP-MAXSIZE 2\nXADD k IDMP p a * f v\n\
         XCFGSET k IDMP-MAXSIZE 100\nXADD k IDMP p a * f w\nXCFGSET k IDMP-MAXSIZE 2\nXADD k IDMP p a * f v\n\
         XADD k IDMP p b * f v\nXADD k IDMP p a * f v\nXADD k IDMP p c * f v\nXADD k IDMP p b * f v\nXADD k IDMP p a * f v\n\
         XADD k IDMP q a MAXLEN 0 * f v\nXGROUP CREATE k g 0\nXGROUP DESTROY k g\nXADD k IDMP q a * f v\n\
         XADD k IDMPAUTO r * a 1 b 2\nXADD k IDMPAUTO r * b 2 a 1\nXADD k IDMPAUTO r * a 2 b 1\n\
         XADD k IDMPAUTO p IDMP p a * f v\nXADD k IDMP p a 5-* f v\nXADD k IDMP p a * f\nXLEN k",
    ],
    normalize: round_idle_times,
    ..Family::DEFAULT
};

fn round_idle_times(command: &Words, mut reply: Reply) -> Reply {
    fn round(reply: &mut Reply) {
        let (Reply::Array(Some(items)) | Reply::Other(_, _, items)) = reply else { return };
        if let [Reply::Bulk(_), Reply::Array(_), Reply::Integer(idle_ms), _] = &mut items[..] {
            *idle_ms = (*idle_ms / 100_000).min(1_000);
        }
        items.iter_mut().for_each(round);
    }
    if command[0] == b"XREADGROUP" {
        round(&mut reply);
    }
    normalize(command, reply)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_forms_of_strings_and_sorted_sets_match_redis_8() {
    compare_everywhere(&STRINGS).await;
    compare_everywhere(&SORTED_SETS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_forms_of_streams_match_redis_8() {
    compare_everywhere(&STREAMS).await;
}

#[rustfmt::skip]
const SCORES: Family = Family {
    oracle: Oracle::Redis8,
    fill: "ZADD $key",
    element: "#.99 m#",
    dump: "ZRANGE $key 0 -1 WITHSCORES",
    commands: &["ZADD $key $score $member", "ZSCORE $key $member", "ZPOPMAX $key"],
    generic: &["TYPE $key"],
    rules: &[("score", &["19.99|0.1|-0.000001|1e-7|2.5e-5|0.00001234567|1700000000.123|1e17|4e18|5e18|1e30|5e-324"])],
    cases: &[
        "ZADD z 19.99 a 0.1 b 12345.1234567 c 1.2345678901234567e19 d 1e18 e\nZSCAN z 0\nZINCRBY z 0.2 b\nZMSCORE z a b c d e\n\
         ZRANK z a WITHSCORE\nZMPOP 1 z MIN\nINCREX f BYFLOAT 19.99\nGEOADD g 13.361389 38.115556 a\nGEOPOS g a",
    ],
    ..Family::DEFAULT
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scores_have_the_digits_of_redis_8() {
    compare_everywhere(&SCORES).await;
}
