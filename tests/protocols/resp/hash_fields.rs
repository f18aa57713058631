//! The commands on hashes that Redis 7.0 lacks, so that the differential test cannot cover them.

use crate::resp::client::{Reply, bulk, error, ok};
use crate::resp::nodes::Nodes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hgetdel_returns_and_removes_fields() {
    const NOT_POSITIVE: &str = "ERR Number of fields must be a positive integer";
    const MISMATCH: &str = "ERR The `numfields` parameter must match the number of arguments";
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    assert_eq!(client.ask("HSET h a 1 b 2 c 3").await, Reply::Integer(3));
    assert_eq!(client.ask("SET s v").await, ok());
    for (line, text) in [
        ("HGETDEL h FIELDS 1", "ERR wrong number of arguments for 'hgetdel' command"),
        (
            "HGETDEL h FIELD 1 a",
            "ERR Mandatory argument FIELDS is missing or not at the right position",
        ),
        ("HGETDEL h FIELDS 0 a", NOT_POSITIVE),
        ("HGETDEL h FIELDS -1 a", NOT_POSITIVE),
        ("HGETDEL absent FIELDS x a", NOT_POSITIVE),
        ("HGETDEL h FIELDS 2 a", MISMATCH),
        ("HGETDEL h FIELDS 1 a b", MISMATCH),
        (
            "HGETDEL s FIELD 1 a",
            "WRONGTYPE Operation against a key holding the wrong kind of value",
        ),
    ] {
        assert_eq!(client.ask(line).await, error(text), "{line}");
    }
    let values = [bulk("2"), Reply::Nil, bulk("1"), Reply::Nil];
    assert_eq!(client.ask("HGETDEL h fields 4 b x a b").await.items(), values);
    assert_eq!(client.ask("HKEYS h").await.items(), [bulk("c")]);
    let script = "return redis.call('HGETDEL', KEYS[1], 'FIELDS', 1, 'c')";
    assert_eq!(client.call(&["EVAL", script, "1", "h"]).await.items(), [bulk("3")]);
    assert_eq!(client.ask("HGETDEL h FIELDS 2 a c").await.items(), [Reply::Nil, Reply::Nil]);
    assert_eq!(client.ask("EXISTS h").await, Reply::Integer(0));
    nodes.stop().await;
}
