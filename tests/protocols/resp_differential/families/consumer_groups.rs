//! Consumer groups, against Redis 8.

use super::{Family, Oracle, Reply, Words, compare_everywhere};

/// Idle times are compared in this unit, which no test lasts.
const IDLE_UNIT_MS: i64 = 100_000;
/// Prefixes of the fields that describe Redis's memory, or features of Redis 8.6 and later.
const OWN_FIELDS: [&str; 5] = ["radix-tree-", "idmp-", "pids-", "iids-", "nacked-"];

#[rustfmt::skip]
const GROUPS: Family = Family {
    oracle: Oracle::Redis8,
    fill: "XADD $key #-1 f v#",
    prepare: &[
        "XGROUP CREATE $key g 0", "XGROUP CREATE $key h 0", "XREADGROUP GROUP g c COUNT 2 STREAMS $key >",
        "XREADGROUP GROUP h d COUNT 300 STREAMS $key >",
    ],
    dump: "XINFO STREAM $key FULL COUNT 0",
    commands: &[
        "XADD $key 700-* f $member",
        "XDEL $key $id+",
        "XTRIM $key MAXLEN 0|3|5|500|599",
        "XGROUP CREATE $key g|new|new|$binary $|$id MKSTREAM? $read?",
        "XGROUP SETID $key $group $|-|$id|$id $read?",
        "XGROUP DESTROY $key h|new",
        "XGROUP CREATECONSUMER $key $group $consumer",
        "XGROUP DELCONSUMER $key $group $consumer",
        "XREADGROUP GROUP $group $consumer $limit? NOACK? STREAMS $key >",
        "XREADGROUP GROUP $group $consumer $limit? STREAMS $key $id",
        "XREADGROUP $limit? GROUP $group $consumer STREAMS $key $key >|0 >|$id",
        "XREADGROUP GROUP $group $consumer BLOCK 1 COUNT 2 STREAMS $key >",
        "XACK $key $group $id+",
        "XACKDEL $key $group $rule? IDS 2 $id $id",
        "XDELEX $key $rule? IDS 2 $id $id",
        "XPENDING $key $group",
        "XPENDING $key $group $idle? $start +|+|$id $count $consumer?",
        "XCLAIM $key $group $consumer 0|0|100000 $id+ $claim? $claim?",
        "XAUTOCLAIM $key $group $consumer 0|100000 $start $limit? JUSTID?",
        "XINFO GROUPS $key",
        "XINFO CONSUMERS $key $group",
        "XINFO STREAM $key",
        "XINFO STREAM $key FULL $limit?",
    ],
    rules: &[
        ("group", &["g|g|g|h|h|new"]),
        ("consumer", &["c|c|d|d|streams|$binary|"]),
        ("id", &["1-1|2-1|3-1|4-1", "3-1|5-1|6-1|300-1|600-1", "0|2|3-2|700"]),
        ("start", &["-|-|0|(2-1", "$id"]),
        ("limit", &["COUNT $count"]),
        ("read", &["ENTRIESREAD -1|0|2|1000"]),
        ("idle", &["IDLE 0|100000"]),
        ("rule", &["KEEPREF|DELREF|ACKED"]),
        ("claim", &["FORCE", "JUSTID", "IDLE 550000|550000|-1", "RETRYCOUNT 0|7|-1", "LASTID $id"]),
    ],
    cases: &[
        "XREAD STREAMS k +\nXADD k 1 f v\nXADD k 2 f v\nXADD l 3 f v\nXREAD COUNT 5 STREAMS k l none + + +\nXDEL k 2\n\
         XREAD BLOCK 0 STREAMS k +\nXDEL k 1\nXREAD BLOCK 1 STREAMS k +",
        "XGROUP CREATE k g - MKSTREAM\nEXISTS k\nXGROUP CREATE k g $ MKSTREAM\nXINFO GROUPS k\nXADD k 1 f v\n\
         XREADGROUP GROUP g c STREAMS k $\nXREADGROUP GROUP g c STREAMS k +\nXREADGROUP COUNT 1 NOACK STREAMS k >\n\
         XREADGROUP GROUP g c STREAMS k none > >\nXINFO GROUPS k\nXREADGROUP GROUP g c STREAMS k k k > > 0\n\
         XCLAIM k g d 0 1 TIME 5\nXCLAIM k g c 100000 1 1 TIME 99999999999999\nXPENDING k g - + 9\nXDEL k 1\n\
         XREADGROUP GROUP g c STREAMS k 0\nXAUTOCLAIM k g d 100000 0\nXPENDING k g",
    ],
    normalize,
    ..Family::DEFAULT
};

/// Whether a random mistake has given a command an idle limit that the test may just reach.
pub fn depends_on_timing(command: &Words) -> bool {
    let [name, _, _, option, limit, ..] = &command[..] else { return false };
    let has_limit = name.ends_with(b"CLAIM") || (name == b"XPENDING" && option == b"IDLE");
    has_limit
        && String::from_utf8_lossy(limit)
            .parse()
            .is_ok_and(|ms: i64| (1..IDLE_UNIT_MS).contains(&ms))
}

pub(super) fn normalize(command: &Words, mut reply: Reply) -> Reply {
    if command[0].starts_with(b"X") {
        round_times(&mut reply, command[0] == b"XPENDING");
    }
    reply
}

/// Also sorts the maps, because a script reorders them.
fn round_times(reply: &mut Reply, is_pending_list: bool) {
    let is_map = matches!(reply, Reply::Other('%', ..));
    let items = match reply {
        Reply::Array(Some(items)) | Reply::Other('%', _, items) => items,
        Reply::Integer(wall_ms @ 1_000_000_000_000..10_000_000_000_000) => {
            *wall_ms = 1_000_000_000_000;
            return;
        }
        _ => return,
    };
    items.iter_mut().for_each(|item| round_times(item, is_pending_list));
    if is_pending_list && let [_, _, Reply::Integer(idle_ms), _] = &mut items[..] {
        *idle_ms /= IDLE_UNIT_MS;
    }
    let mut pairs = Vec::from_iter(items.chunks(2).map(<[Reply]>::to_vec));
    pairs.retain_mut(|pair| {
        let [Reply::Bulk(Some(field)), Reply::Integer(number)] = &mut pair[..] else { return true };
        if matches!(&field[..], b"idle" | b"inactive") {
            *number = number.div_euclid(IDLE_UNIT_MS);
        }
        !OWN_FIELDS.iter().any(|prefix| field.starts_with(prefix.as_bytes()))
    });
    if is_map {
        pairs.sort();
    }
    *items = pairs.concat();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consumer_groups_match_redis() {
    compare_everywhere(&GROUPS).await;
}
