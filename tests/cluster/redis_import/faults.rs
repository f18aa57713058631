//! Imports, comparisons and exports through lost connections and nodes, and with servers that differ from Redis.

use std::io::{BufReader, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, mpsc};

use parking_lot::Mutex;
use raftcache_client::pb;
use raftcache_client::pb::admin_service_client::AdminServiceClient;
use raftcache_test_support::oracle::Oracle;

use super::*;

/// Passes each command to `edit`, and then on to the source. False cuts the connection. Returns the proxy's URL.
fn proxy(
    source: &SourceProcess,
    edit: impl FnMut(&mut Vec<String>) -> bool + Send + 'static,
) -> String {
    let (listener, port) = (TcpListener::bind("127.0.0.1:0").unwrap(), source.ports[0]);
    let (url, edit) =
        (format!("redis://:p%40ss@{}", listener.local_addr().unwrap()), Arc::new(Mutex::new(edit)));
    let serve = move |client: TcpStream| {
        let server = TcpStream::connect(("127.0.0.1", port)).unwrap();
        client.set_nodelay(true).and(server.set_nodelay(true)).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| std::io::copy(&mut &server, &mut &client));
            let (mut parser, mut input) = (redis::Parser::new(), BufReader::new(&client));
            while let Ok(command) = parser.parse_value(&mut input) {
                let Ok(mut words) = Vec::from_redis_value_ref(&command) else {
                    // A command with binary data passes unedited.
                    let words = Vec::<Vec<u8>>::from_redis_value(command).unwrap();
                    (&server)
                        .write_all(&redis::Cmd::new().arg(words).get_packed_command())
                        .unwrap();
                    continue;
                };
                if !edit.lock()(&mut words) {
                    break;
                }
                (&server).write_all(&redis::Cmd::new().arg(words).get_packed_command()).unwrap();
            }
            server.shutdown(Shutdown::Both)
        })
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let serve = serve.clone();
            std::thread::spawn(move || serve(client));
        }
    });
    url
}

fn run_instead(words: &mut Vec<String>, script: &str) {
    words.splice(..1, ["EVAL", script, "0"].map(str::to_owned));
}

#[tokio::test]
async fn each_key_is_copied_once_through_a_cut_link_and_a_killed_node() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = SourceProcess::start("no").await else { return };
    let mut cluster = ProcessCluster::start(Shape::new("memory")).await;
    lua(
        &mut connect(&source.url).unwrap(),
        "for n = 1, 2500 do r('SET', n, n) r('RPUSH', 'l' .. n, n) end",
    );
    let ((reached, is_half_way), mut dumps) = (mpsc::channel(), 0);
    let url = proxy(&source, move |words| {
        if words[0] != "DUMP" {
            return true;
        }
        dumps += 1;
        dumps != 2_100 || reached.send(()).is_err()
    });
    let addr = cluster.members[0].grpc.clone();
    let running = std::thread::spawn(move || import_at(&addr, &url, &[]));
    is_half_way.recv_timeout(FORMS).unwrap();
    cluster.kill(0);
    let (code, said) = running.join().unwrap();
    assert!(
        code == 0 && said.contains("copied 5000 keys") && said.contains("reconnecting"),
        "{said}"
    );
    assert!(!said.contains("existed"), "{said}");
    let mut ours = connect(&format!("redis://{}", cluster.members[1].resp)).unwrap();
    assert_eq!(ask::<u64>(&mut ours, "DBSIZE"), 5_000);
}

#[tokio::test]
async fn a_restart_a_wrong_clock_and_the_ttls_of_dragonfly_lose_nothing() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = SourceProcess::start_as(Oracle::Redis8, &[]).await else { return };
    let (cluster, mut ours) = target(&[]).await;
    let fill = "r('HSET', 'h', 'a', 1, 'b', 2) r('HEXPIRE', 'h', 900, 'FIELDS', 1, 'b') r('SET', 'k', 1, 'EX', 900) r('SADD', 's', 1)";
    lua(&mut connect(&source.url).unwrap(), fill);
    let mut scans = 0;
    let url = proxy(&source, move |words| {
        match words[0].as_str() {
            "HTTL" | "HPTTL" | "PEXPIRETIME" => words[0].push('?'),
            "FIELDTTL" => run_instead(
                words,
                "return ARGV[1] ~= 'h' and 5 or redis.call('HTTL', 'h', 'FIELDS', 1, ARGV[2])[1]",
            ),
            "TIME" => run_instead(
                words,
                "local time = redis.call('TIME') return {time[1] - 7200, time[2]}",
            ),
            "INFO" if words[1] == "server" => {
                run_instead(words, &format!("return 'run_id:{scans}'"))
            }
            "SCAN" => {
                scans += 1;
                // The cursor of the old process ends the scan of the new one.
                if scans == 2 {
                    run_instead(words, "return {'0', {}}");
                }
                return scans > 1;
            }
            _ => {}
        }
        true
    });
    let (code, said) = import(&cluster, &url, &[]);
    assert!(
        code == 1
            && said.contains("copied 2 keys")
            && said.contains("\"s\": the TTLs of set members"),
        "{said}"
    );
    assert!(said.contains("restarted, and may have lost keys"), "{said}");
    let ttls: ((i64, i64), i64) = (ask(&mut ours, "HTTL h FIELDS 2 a b"), ask(&mut ours, "TTL k"));
    assert!(matches!(ttls, ((-1, 700..=920), 700..=920)), "{ttls:?}");
}

#[tokio::test]
async fn a_restart_fails_a_comparison_and_the_copy_of_libraries() {
    let _turn = crate::half_a_turn().await;
    let Some(source) = SourceProcess::start("no").await else { return };
    let (cluster, _) = target(&[]).await;
    lua(&mut connect(&source.url).unwrap(), "r('SET', 'k', 1)");
    // The run id changes at the first command with this word. Behind a proxy, the connection can survive a restart.
    for (flag, word, cuts) in [
        ("--replace", "memory", true),
        ("--verify", "PING", true),
        ("--verify", "SCAN", true),
        ("--verify", "SCAN", false),
    ] {
        // The first `INFO memory` reads the policy, before any key.
        let (mut has_restarted, mut skips) = (false, word == "memory");
        let url = proxy(&source, move |words| {
            if *words == ["INFO", "server"] {
                run_instead(words, &format!("return 'run_id:{has_restarted}'"));
            }
            let has_word = words.iter().any(|found| found == word);
            let restarts = !has_restarted && has_word && !std::mem::take(&mut skips);
            has_restarted |= restarts;
            !(restarts && cuts)
        });
        let (code, said) = import(&cluster, &url, &[flag]);
        assert!(code == 1 && said.contains("restarted, and may have"), "{word}, {cuts}: {said}");
    }
}

#[tokio::test]
async fn an_export_refuses_only_a_clock_that_is_known_to_be_ahead() {
    let _turn = crate::half_a_turn().await;
    let Some(server) = SourceProcess::start("no").await else { return };
    let ((cluster, mut ours), mut theirs) = (target(&[]).await, connect(&server.url).unwrap());
    ask::<()>(&mut ours, "SET k v EX 9000");
    for (time, code, keys, text) in [
        ("return {redis.call('TIME')[1] + 60, 0}", 2, 0, "ms ahead of the cluster, at most 5000"),
        ("return {redis.call('TIME')[1] + 4, 0}", 0, 1, ""),
        ("return {redis.call('TIME')[1] - 60, 0}", 0, 1, ""),
        ("return {err = 'NOPERM no permissions to run the command'}", 0, 1, ""),
    ] {
        let url = proxy(&server, move |words| {
            if words[0] == "TIME" {
                run_instead(words, time);
            }
            true
        });
        let output = crate::orders::ask(&cluster, 0, &["export", "--to", &url]);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(code) && said.contains(text), "{time}: {said}");
        assert_eq!(ask::<u64>(&mut theirs, "DEL k"), keys, "{time}");
    }
}

#[tokio::test]
async fn a_retry_at_another_node_does_not_undo_a_later_write() {
    let _turn = crate::half_a_turn().await;
    let (cluster, mut ours) = target(&[]).await;
    let entry = |n: u32| pb::ImportKeyEntry {
        key: n.to_string().into(),
        value: "old".into(),
        ..Default::default()
    };
    let request = pb::ImportKeysRequest {
        entries: (0..20).map(entry).collect(),
        replace_strings: true,
        request_id: Some(pb::RequestId {
            session: vec![7; 16].into(),
            sequence: 1,
            ..Default::default()
        }),
        now_unix_ms: 0,
    };
    for (member, expected) in cluster.members.iter().zip(["old", "new", "new"]) {
        let mut admin =
            AdminServiceClient::connect(format!("http://{}", member.grpc)).await.unwrap();
        let results = admin.import_keys(request.clone()).await.unwrap().into_inner().results;
        assert_eq!(results, vec![pb::ImportKeyResult::default(); 20]);
        assert_eq!(ask::<String>(&mut ours, "GETSET 7 new"), expected);
        for (bad, field) in [
            (pb::ImportKeyEntry { database: 16, ..entry(0) }, "database"),
            (pb::ImportKeyEntry { piece: true, ..entry(0) }, "value"),
            (pb::ImportKeyEntry { expire_at_ms: u64::MAX, ..entry(0) }, "expire_at_ms"),
            (pb::ImportKeyEntry { staging_key: "other".into(), ..entry(0) }, "staging_key"),
        ] {
            let request = pb::ImportKeysRequest { entries: vec![bad], ..Default::default() };
            assert!(admin.import_keys(request).await.unwrap_err().message().starts_with(field));
        }
    }
}
