//! `--from` takes the files and values of the real servers.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use raftcache_core::text::units::size;
use raftcache_test_support::harness::FORMS;
use raftcache_test_support::oracle::Oracle;
use raftcache_test_support::process::until;

use super::{Scratch, assert_has};

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).unwrap();
    }
}

/// Converts `conf`, and returns the `node.toml`.
#[track_caller]
fn node_of(conf: &[u8]) -> String {
    let scratch = Scratch::with(&[("redis.conf", conf)]);
    scratch.run("init --from redis.conf a", 0);
    scratch.read("raftcache-cluster/nodes/a/node.toml")
}

/// Each directive with its values: all of an enumeration, which the server names when it refuses another.
fn all_values(connection: &mut redis::Connection) -> BTreeMap<String, Vec<String>> {
    let all: BTreeMap<String, String> =
        redis::cmd("CONFIG").arg(&["GET", "*"]).query(connection).unwrap();
    let mut values = BTreeMap::new();
    for (name, value) in all {
        let mut choices = vec![value.clone()];
        if value == "yes" || value == "no" {
            choices = vec!["no".to_owned(), "YES".to_owned()];
        } else if !value.is_empty() && value.chars().all(|c| c.is_ascii_alphabetic() || c == '-') {
            let reply = redis::cmd("CONFIG").arg(&["SET", name.as_str(), "?"]).exec(connection);
            let refusal = reply.err().map(|error| error.to_string()).unwrap_or_default();
            if let Some((_, listed)) = refusal.split_once("one of the following: ") {
                choices = listed.split(", ").map(str::to_owned).collect();
            }
        }
        values.insert(name, choices);
    }
    values
}

/// The sample files of the package that has `program`.
fn samples(program: &str) -> Vec<PathBuf> {
    let paths = Vec::from_iter(std::env::split_paths(&std::env::var_os("PATH").unwrap()));
    let program = paths.iter().find_map(|dir| dir.join(program).canonicalize().ok()).unwrap();
    let names = ["redis.conf", "redis-sentinel.conf", "valkey.conf", "sentinel.conf"];
    let files = names.map(|name| program.with_file_name("../etc").join(name));
    files.into_iter().filter(|file| file.exists()).collect()
}

async fn takes_all_of(oracle: Oracle) {
    let Some(program) = oracle.program() else { return };
    let scratch = Scratch::with(&[("redis.conf", b"port 0\nunixsocket socket\nsave \"\"\n")]);
    let mut command = Command::new(program);
    command.arg(scratch.path("redis.conf")).current_dir(&scratch.0).stdout(Stdio::null());
    let _server = Server(command.spawn().unwrap());
    let client =
        redis::Client::open(format!("unix://{}", scratch.path("socket").display())).unwrap();
    let mut connection = until("the server", FORMS, async || client.get_connection().ok()).await;

    let values = all_values(&mut connection);
    assert!(values["maxmemory-policy"].len() >= 8, "{values:?}");
    for round in 0..values.values().map(Vec::len).max().unwrap() {
        let lines =
            values.iter().map(|(name, all)| format!("{name} {:?}\n", all[round % all.len()]));
        node_of(String::from_iter(lines).as_bytes());
    }
    let mut run = |line: &[&str]| {
        redis::cmd(line[0]).arg(&line[1..]).query::<redis::Value>(&mut connection).unwrap()
    };
    for text in ["300000000b", "300000K", "300000kb", "300m", "300Mb", "1g", "1GB"] {
        run(&["CONFIG", "SET", "maxmemory", text]);
        let (_, bytes): (String, u64) =
            redis::from_redis_value(run(&["CONFIG", "GET", "maxmemory"])).unwrap();
        let node = node_of(format!("maxmemory '{text}'").as_bytes());
        assert_has(&node, &[&format!("maxmemory = \"{}\"", size::print(bytes))]);
    }
    let events = if oracle == Oracle::Redis8 { "AKEmnocaSTIV" } else { "AKEmn" };
    run(&["CONFIG", "SET", "notify-keyspace-events", events, "requirepass", "a \"b\"\n\u{e4}\\"]);
    run(&["ACL", "SETUSER", "shop", "on", ">x", "%R~a*", "&b", "+@read", "(~c +set)"]);
    if oracle == Oracle::Valkey9 {
        run(&["ACL", "SETUSER", "one", "on", ">x", "db=1", "+@all"]);
    }
    run(&["CONFIG", "REWRITE"]);
    assert_has(&node_of(&fs::read(scratch.path("redis.conf")).unwrap()), &["\"AKE\"", "users.acl"]);
    for file in samples(program) {
        node_of(&fs::read(file).unwrap());
    }
}

#[tokio::test]
async fn every_value_of_redis_8_is_taken() {
    takes_all_of(Oracle::Redis8).await;
}

#[tokio::test]
async fn every_value_of_valkey_9_is_taken() {
    takes_all_of(Oracle::Valkey9).await;
}
