//! What concurrent clients see of requests over several shards (INV-9).

use raftcache_client::{Batch, Options, Transacted, Watch};

use crate::resp::client::{Client, Reply, bulk, command, ok};
use crate::resp::nodes::Nodes;

const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
const ROUNDS: usize = 50;

fn mset(value: &str) -> Vec<&str> {
    ["MSET"].into_iter().chain(KEYS.into_iter().flat_map(|key| [key, value])).collect()
}

/// The value that all keys have.
async fn common_value(client: &mut Client) -> Reply {
    let reply = client.ask(&format!("MGET {}", KEYS.join(" "))).await;
    let values = reply.items();
    assert!(values.iter().all(|value| *value == values[0]), "{:.500}", format!("{values:?}"));
    values[0].clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn six_shards_are_one_keyspace() {
    let (nodes, at) = Nodes::six_shards(3).await;
    let (mut client, mut other) = (nodes.client(at).await, nodes.client((at + 1) % 3).await);
    no_reader_sees_half_a_command(&mut client, &mut other).await;
    a_popped_id_has_its_job(&mut client, &mut other).await;
    a_script_fails_no_other_of_its_pipeline(&mut client).await;
    the_rust_client_watches_any_key(&nodes.listen[at].grpc.to_string(), &mut other).await;
    large_values_fit_a_pipeline(&mut client).await;
    rights_hold_for_every_key(&mut client, &mut other).await;
    nodes.stop().await;
}

async fn no_reader_sees_half_a_command(writer: &mut Client, reader: &mut Client) {
    let write = async {
        for round in 0..ROUNDS {
            assert_eq!(writer.call(&mset(&round.to_string())).await, ok());
            match round % 3 {
                0 => assert_eq!(writer.ask("DEL a b c d e f g h").await, Reply::Integer(8)),
                1 => assert_eq!(writer.ask("FLUSHALL").await, ok()),
                _ => {}
            }
        }
        assert_eq!(writer.call(&mset("last")).await, ok());
    };
    let read = async {
        while common_value(reader).await != bulk("last") {
            let count = reader.ask("EXISTS a b c d e f g h").await;
            assert!(matches!(count, Reply::Integer(0 | 8)), "{count:?}");
        }
    };
    tokio::join!(write, read);
}

async fn a_popped_id_has_its_job(producer: &mut Client, worker: &mut Client) {
    let produce = async {
        for id in 0..ROUNDS {
            producer.send(format!("HSET job{id} f v\r\nRPUSH queue job{id}\r\n").as_bytes()).await;
            assert_eq!(producer.reply().await, Reply::Integer(1));
            let length = producer.reply().await;
            assert!(matches!(length, Reply::Integer(1..)), "{length:?}");
        }
    };
    let work = async {
        for id in 0..ROUNDS {
            let job = worker.ask(&format!("BLMOVE queue active{id} LEFT LEFT 0")).await;
            assert_eq!(job.text(), format!("job{id}"));
            assert_eq!(worker.call(&["HGET", job.text(), "f"]).await, bulk("v"));
        }
    };
    tokio::join!(produce, work);
}

async fn a_script_fails_no_other_of_its_pipeline(client: &mut Client) {
    let eval = |name: &str, text: &str| command(&[&[name, text, "8"][..], &KEYS[..]].concat());
    let count = "local n for _, key in ipairs(KEYS) do n = redis.call('INCR', key) end";
    let good = eval("EVAL", &format!("{count} return n"));
    for (bad, error) in [
        (eval("EVALSHA", &"0".repeat(40)), "NOSCRIPT"),
        (eval("EVAL", "return redis.error_reply('MINE no')"), "MINE"),
        (eval("EVAL", &format!("{count} return string.rep('x', 1e9)")), "ERR the script had no"),
    ] {
        assert_eq!(client.call(&mset("0")).await, ok());
        client.send(&[&good[..], &bad[..], &good[..]].concat()).await;
        assert_eq!(client.reply().await, Reply::Integer(1), "{error}");
        let refused = client.reply().await;
        assert!(refused.text().starts_with(error), "{refused:?}");
        assert_eq!(client.reply().await, Reply::Integer(2), "{error}");
        assert_eq!(common_value(client).await, bulk("2"));
    }
}

async fn the_rust_client_watches_any_key(address: &str, reader: &mut Client) {
    let client = raftcache_client::Client::connect(Options::new([address])).await.unwrap();
    assert_eq!(reader.call(&mset("old")).await, ok());
    let mut batch = Batch::new();
    for key in KEYS {
        batch.set(key, "new");
    }
    for (at, wrong) in KEYS.into_iter().enumerate() {
        let watches = KEYS.map(|key| Watch::value(key, if key == wrong { "other" } else { "old" }));
        let aborted = client.atomic(&batch, &watches).await.unwrap();
        assert!(matches!(aborted, Transacted::Aborted { watch, .. } if watch == at), "{aborted:?}");
    }
    assert_eq!(common_value(reader).await, bulk("old"));
    let done = client.atomic(&batch, &KEYS.map(|key| Watch::value(key, "old"))).await.unwrap();
    assert!(matches!(done, Transacted::Done(_)), "{done:?}");
    assert_eq!(common_value(reader).await, bulk("new"));
}

/// The replies exceed `resp.output_size_max`, so the pipeline runs in parts.
async fn large_values_fit_a_pipeline(client: &mut Client) {
    let value = "v".repeat(800_000);
    assert_eq!(client.call(&mset(&value)).await, ok());
    client.send(&b"RPUSH log x\r\nMGET a b c d e f g h\r\n".repeat(3)).await;
    for length in 1..=3 {
        assert_eq!(client.reply().await, Reply::Integer(length));
        assert!(client.reply().await.items() == vec![bulk(&value); KEYS.len()]);
    }
}

async fn rights_hold_for_every_key(client: &mut Client, admin: &mut Client) {
    assert_eq!(admin.call(&mset("kept")).await, ok());
    assert_eq!(client.ask("ACL SETUSER app on >secret ~a +@all").await, ok());
    assert_eq!(client.ask("AUTH app secret").await, ok());
    for key in &KEYS[1..] {
        let script = "redis.call('DBSIZE') return redis.call('DEL', ARGV[1])";
        let refused = client.call(&["EVAL", script, "1", "a", key]).await;
        assert!(refused.text().contains("ACL failure"), "{refused:?}");
    }
    assert_eq!(client.ask("MULTI").await, ok());
    assert_eq!(client.ask("KEYS *").await.text(), "QUEUED");
    assert_eq!(client.ask("EXEC").await.items()[0].items(), [bulk("a")]);
    let refused = client.call(&["EVAL", "return redis.call('FLUSHALL')", "0"]).await;
    assert!(refused.text().contains("ACL failure"), "{refused:?}");
    assert_eq!(common_value(admin).await, bulk("kept"));
}
