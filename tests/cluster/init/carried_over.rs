//! What `--from` keeps of a server's protections, sizes and Sentinels.

use std::fs;
use std::process::Command;

use raftcache_test_support::harness::FORMS;
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::{Process, until};

use super::{NODE, Scratch, assert_has};
use crate::half_a_turn;

fn converted(conf: &str, flags: &str) -> (Scratch, String) {
    let scratch = Scratch::with(&[("redis.conf", conf.as_bytes())]);
    let said = scratch.convert(flags, 0);
    (scratch, said)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn renamed_commands_are_denied_and_commands_find_the_local_node() {
    let _turn = half_a_turn().await;
    let conf = b"requirepass old\nrename-command FLUSHALL \"\"\nrename-command keys hunter2\n\
        rename-command hunter2 other\nuser shop on >new ~* +@all (~* +@all)\nmaxmemory 64mb";
    let scratch = Scratch::with(&[("redis.conf", conf)]);
    let said = scratch.run("init --from redis.conf 127.0.0.1", 0);
    assert!(!said.to_lowercase().contains("hunter2"), "{said}");

    let dir = scratch.path("raftcache-cluster/nodes/127.0.0.1");
    let (file, ports) = (dir.join("node.toml"), free_ports(6, 1));
    let mut text = fs::read_to_string(&file).unwrap();
    text = text.replace("/etc/raftcache", dir.to_str().unwrap());
    text = text.replace("/var/lib/raftcache", scratch.path("data").to_str().unwrap());
    for (old, new) in [6379, 26379, 27101, 8080, 8081, 9001].iter().zip(&ports) {
        text = text.replace(&format!(":{old}\""), &format!(":{new}\""));
    }
    fs::write(&file, text).unwrap();
    let _node = Process::start("node", &dir, &["serve", "--config", file.to_str().unwrap()]);
    until("the node is ready", FORMS, async || {
        let health = scratch.command(&format!("health --addr 127.0.0.1:{}", ports[3]));
        succeeds(health, "RAFTCACHE_CACERT", &dir.join("ca.crt")).then_some(())
    })
    .await;

    for login in [":old", "shop:new"] {
        let client = redis::Client::open(format!("redis://{login}@127.0.0.1:{}", ports[0]));
        let mut connection = client.unwrap().get_connection().unwrap();
        redis::cmd("SET").arg(&["a", "1"]).exec(&mut connection).unwrap();
        for (name, argument) in [("FLUSHALL", "SYNC"), ("KEYS", "*")] {
            let refusal = redis::cmd(name).arg(argument).exec(&mut connection).unwrap_err();
            assert_eq!(refusal.code(), Some("NOPERM"), "{login}: {name}");
        }
        let undo = redis::cmd("ACL").arg(&["SETUSER", "shop", "+flushall"]).exec(&mut connection);
        assert_eq!(undo.unwrap_err().code(), Some("NOPERM"), "{login}");
    }
    let is_local = |line: &str| succeeds(scratch.command(line), "RAFTCACHE_CONFIG", &file);
    for line in ["status", "health", "node list", "get a", "get a --user shop --password new"] {
        assert!(is_local(line), "{line}");
    }
    // The node's password goes only where the command has chosen the address.
    assert!(!is_local(&format!(
        "get a --addr 127.0.0.1:{} --cacert raftcache-cluster/ca.crt",
        ports[3]
    )));
    assert!(!is_local("get a --user raftcache-admin"));
}

fn succeeds(mut command: Command, variable: &str, file: &std::path::Path) -> bool {
    command.env(variable, file).output().unwrap().status.success()
}

#[test]
fn a_default_user_with_denials_gets_a_password_of_its_own() {
    let (scratch, said) = converted("rename-command CONFIG \"\"", "--store");
    assert_has(
        &said,
        &["rename-command CONFIG: denied", "default is in ./raftcache-cluster/default-password"],
    );
    let [admin, default] = ["password", "default-password"]
        .map(|name| scratch.read(&format!("raftcache-cluster/{name}")));
    assert!(default.len() > 32 && default != admin);
    assert_has(&scratch.read(&format!("{NODE}/users.acl")), &["+@all -config -acl|setuser\n"]);
}

#[test]
fn a_closed_port_stays_closed_and_limits_stay() {
    let conf = "port 0\nunixsocket /run/redis.sock\nunixsocketperm 770\nmaxclients 50\ntimeout 300\n\
        proto-max-bulk-len 2mb\nlua-time-limit 90000\nslowlog-log-slower-than 1500";
    let (scratch, said) = converted(conf, "--store");
    assert_has(&said, &["port 0: no other machine", "no maxmemory", "REFUSES WRITES", "is only"]);
    assert_has(
        &scratch.settings(NODE),
        &[
            "resp = \"127.0.0.1:6379\"",
            "unix_socket_mode = \"0o770\"",
            "connections_max = 50 ",
            "idle_timeout = \"5m\"",
            "value_max = \"2MiB\"",
            "script_time_max = \"1m\"",
            "threshold = \"2ms\"",
        ],
    );
    assert!(!scratch.read(&format!("{NODE}/node.toml")).contains("27101"));
}

#[test]
fn the_size_of_a_redis_cluster_is_that_of_all_its_masters() {
    let conf = b"cluster-enabled yes\nmaxmemory 1gb\ndir /absent\ncluster-config-file nodes-1.conf";
    let scratch = Scratch::with(&[("redis.conf", conf)]);
    assert_has(
        &scratch.convert("--cache", 2),
        &["share of one master", "nodes-1.conf", "--maxmemory"],
    );
    let nodes = "a :1@2 myself,master - 0 0 1 connected 0-9\nb :1@2 master - 0 0 2 connected 10-16383\n\
        c :1@2 slave a 0 0 1 connected\nd :1@2 master,fail - 0 0 3 disconnected\nvars currentEpoch 3 lastVoteEpoch 0\n";
    fs::write(scratch.path("nodes-1.conf"), nodes).unwrap();
    scratch.convert("--cache", 0);
    assert_has(&scratch.settings(NODE), &["maxmemory = \"2GiB\""]);
    scratch.run("init --from redis.conf --dir six a,b,c,d,e,f", 0);
    assert_has(&scratch.settings("six/nodes/a"), &["maxmemory = \"1GiB\""]);
}

#[test]
fn sentinels_keep_their_names_and_their_password() {
    let monitor = "SENTINEL monitor orders 10.0.0.9 6379 2\nsentinel auth-pass orders hunter2\n";
    let (alone, said) = converted(monitor, "--store");
    assert_has(&said, &["26379 for orders, with no password", "give its redis.conf"]);
    assert_eq!(alone.read(&format!("{NODE}/password")), "hunter2\n");
    assert!(!said.contains("hunter2") && !alone.settings(NODE).contains("sentinel-password"));

    let guarded = format!("{monitor}requirepass watch\nsentinel notification-script orders /page");
    let both =
        Scratch::with(&[("redis.conf", b"requirepass old"), ("sentinel.conf", guarded.as_bytes())]);
    assert_has(&both.convert("--from sentinel.conf", 0), &["their old password", "NO SCRIPT RUNS"]);
    assert_has(&both.settings(NODE), &["master_names = \"orders\"", "sentinel-password"]);
    let files = ["password", "sentinel-password"].map(|name| both.read(&format!("{NODE}/{name}")));
    assert_eq!(files, ["old\n", "watch\n"]);

    let new = "with the new password in ./raftcache-cluster/sentinel-password";
    for guard in ["bind 127.0.0.1 -::1", "protected-mode yes", "user default on >x +@all"] {
        assert_has(&converted(&format!("{monitor}{guard}"), "--store").1, &[new]);
    }
    assert_has(&converted("port 6379", "--store").1, &["for mymaster", new]);
}

#[test]
fn a_rule_that_does_not_exist_here_gives_no_right() {
    let (scratch, said) =
        converted("user a on >x ~* db=1 +@all\nuser b on >x ~* +get +graph.query", "--store");
    assert_has(&said, &["user a: IT IS OFF", "+graph.query of the user b"]);
    assert_has(
        &scratch.read(&format!("{NODE}/users.acl")),
        &["user a off", "user b on", "-@all +get\n"],
    );
}
