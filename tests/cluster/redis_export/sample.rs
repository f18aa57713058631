//! Keys of every type. A server that ran the same commands is the judge of an export.

use redis::{Connection, Value};

use super::{RealServer, ask, library};

/// In the year 2100.
const DEADLINE_MS: i64 = 4_102_444_800_000;

pub struct Sample {
    /// The size of each element of the keys `big-*`, which have 70.
    pub element_bytes: usize,
    pub has_field_ttls: bool,
}

impl Sample {
    pub fn fill(&self, server: &mut Connection) {
        let mut send = |lines: String| _ = ask::<Value>(server, &lines);
        for (prefix, count, bytes) in
            [("", 3, 1), ("many-", 1_500, 1), ("big-", 70, self.element_bytes)]
        {
            let padding = "x".repeat(bytes);
            for (add, element) in [
                ("RPUSH @list", " #~"),
                ("SADD @set", " #~"),
                ("ZADD @zset", " #.1 #~"),
                ("HSET @hash", " # ~"),
                ("SET @string ", "#~"),
            ] {
                let elements =
                    (0..count).map(|n| element.replace('#', &n.to_string()).replace('~', &padding));
                send(add.replace('@', prefix) + &String::from_iter(elements));
            }
            (1..=count.min(120))
                .for_each(|n| send(format!("XADD {prefix}stream {n} f{} {padding}", n / 7)));
            let rest = "XGROUP CREATE @stream g 0; XREADGROUP GROUP g first COUNT 2 STREAMS @stream >; \
                XCLAIM @stream g second 0 1 IDLE 9000000 RETRYCOUNT 4; XGROUP CREATECONSUMER @stream g idle; \
                XDEL @stream 1; ZADD @zset -inf low 1e300 high";
            send(rest.replace('@', prefix));
            send(format!("PEXPIREAT {prefix}list {DEADLINE_MS}"));
            if self.has_field_ttls {
                send(format!("HPEXPIREAT {prefix}hash {DEADLINE_MS} FIELDS 1 1"));
                send(format!("HPEXPIREAT {prefix}hash {} FIELDS 1 2", DEADLINE_MS + 60_000));
            }
        }
        send(format!("SET empty ; SET \r\n\0é}} -7; SET compressed {}", "ab".repeat(50_000)));
        send("XADD emptied MAXLEN 0 7-7 a b; XGROUP CREATE unused g $ MKSTREAM".to_owned());
        send("PFADD visitors a b c; GEOADD places 13.361389 38.115556 Palermo".to_owned());
        send("SELECT 15; SET string other; SELECT 0".to_owned());
        send(library("seven", 7));
    }

    /// Checks that the server holds exactly the sample, and leaves it with its own copy.
    pub fn check(&self, server: &mut RealServer) {
        let exported = self.observe(server);
        server.ask::<()>("FLUSHALL; FUNCTION FLUSH");
        self.fill(&mut server.connection);
        assert_eq!(exported, self.observe(server));
    }

    fn observe(&self, server: &mut RealServer) -> Vec<Value> {
        let mut seen = Vec::from(
            ["DEBUG DIGEST", "FCALL seven 0", "XINFO GROUPS unused"].map(|read| server.ask(read)),
        );
        let is_near = |found_ms: i64, later_ms| found_ms.abs_diff(DEADLINE_MS + later_ms) < 1_000;
        for prefix in ["", "many-", "big-"] {
            seen.push(server.ask(&format!("XINFO GROUPS {prefix}stream")));
            seen.push(server.ask(&format!("XPENDING {prefix}stream g")));
            let mut info: std::collections::BTreeMap<String, Value> =
                server.ask(&format!("XINFO STREAM {prefix}stream"));
            seen.extend(
                ["last-generated-id", "entries-added", "max-deleted-entry-id"]
                    .map(|name| info.remove(name).unwrap()),
            );
            let old: Vec<(String, String, u64, u64)> =
                server.ask(&format!("XPENDING {prefix}stream g IDLE 8000000 - + 9"));
            assert!(
                matches!(&old[..], [(_, owner, ..9_900_000, 4)] if owner == "second"),
                "{old:?}"
            );
            assert!(is_near(server.ask(&format!("PEXPIRETIME {prefix}list")), 0));
            if self.has_field_ttls {
                let times: [i64; 3] =
                    server.ask(&format!("HPEXPIRETIME {prefix}hash FIELDS 3 0 1 2"));
                assert!(
                    times[0] == -1 && is_near(times[1], 0) && is_near(times[2], 60_000),
                    "{times:?}"
                );
            }
        }
        seen
    }
}
