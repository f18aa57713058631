//! `LCS`.

use super::{Family, Reply, Words, compare_everywhere};

#[rustfmt::skip]
const LCS: Family = Family {
    // One command gives each key another string, of up to 600 digits.
    fill: "EVAL redis.call('SET',KEYS[1],(table.concat(ARGV):sub(1,600):gsub(ARGV[1],''))) 1 $key",
    element: "#",
    commands: &["LCS $key $key", "LCS $key $key $option+", "LCS $key $key IDX $option?", "APPEND $key $numbered|$binary"],
    rules: &[("option", &["LEN|IDX|WITHMATCHLEN", "MINMATCHLEN $count"])],
    cases: &[
        "MSET a ohmytext b mynewtext n 12345\nLCS a b\nLCS a b IDX WITHMATCHLEN\nLCS a no IDX\nLCS n n\nLCS a b LEN IDX",
        "SETRANGE a 20000 x\nLCS a a LEN\nSETRANGE long 1100000 x\nSET b x\nLCS long b IDX\nLCS b long IDX",
    ],
    normalize,
    ..Family::DEFAULT
};

/// The keys of a map that passed through a Lua table have any order.
fn normalize(_: &Words, mut reply: Reply) -> Reply {
    if let Reply::Other('%', _, items) = &mut reply {
        items.as_chunks_mut::<2>().0.sort();
    }
    reply
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lcs_matches_redis() {
    compare_everywhere(&LCS).await;
}
