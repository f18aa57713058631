//! The command line as a user meets it: the real binary, with its own environment.

mod key_commands;
mod written_settings;

use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use raftcache_base::runtime::clock::now;
use raftcache_test_support::ports;

fn raftcache(args: &[&str], env: &[(&str, &str)]) -> Output {
    Command::new(raftcache_test_support::binary())
        .args(args)
        .env_clear()
        .envs(env.iter().copied())
        .output()
        .expect("the binary runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("UTF-8")
}

const LONE: [&str; 4] = ["--expected-nodes", "1", "--replicas", "1"];

#[test]
fn print_config_shows_values_and_origins_and_starts_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    std::fs::write(&file, "[node]\nzone = \"a\"\nid = 1\n").unwrap();
    let path = file.to_str().unwrap();
    let args = [&["serve", "--config", path, "--print-config", "--zone", "b"], &LONE[..]].concat();
    let output = raftcache(&args, &[("RAFTCACHE_NODE__ID", "2")]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    let printed = text(&output.stdout);
    let has = |setting: &str, origin: &str| {
        let mut lines = printed.lines();
        let found = lines.any(|line| line.starts_with(setting) && line.ends_with(origin));
        assert!(found, "{setting} from {origin} in:\n{printed}");
    };
    has("id = 2 ", "# from environment RAFTCACHE_NODE__ID");
    has("zone = \"b\" ", "# from flag --zone");
    has("heartbeat = \"150ms\" ", "# from default");

    let output = raftcache(
        &[&["serve", "--print-config"], &LONE[..]].concat(),
        &[("RAFTCACHE_CONFIG", path)],
    );
    assert!(text(&output.stdout).contains(&format!("# from {path}")), "file by environment");
}

#[test]
fn a_bad_configuration_fails_with_every_problem() {
    let output = raftcache(&["serve", "--durability", "wal", "--set", "raft.heartbeat=1ms"], &[]);
    assert!(!output.status.success());
    let said = text(&output.stderr);
    for key in ["node.id", "cluster.seeds", "raft.heartbeat is 1ms, but 10ms to 10s is allowed"] {
        assert!(said.contains(key), "{key} in:\n{said}");
    }

    let output = raftcache(&["serve", "--config", "/nowhere.toml"], &[]);
    assert!(!output.status.success());
    assert!(text(&output.stderr).contains("/nowhere.toml"));

    let output = raftcache(&["dev", "--nodes", "0"], &[]);
    assert!(!output.status.success());
    assert!(text(&output.stderr).contains("--nodes"), "{}", text(&output.stderr));
}

#[test]
fn config_check_says_ok_or_everything_that_is_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.toml");
    let check = |toml: &str, env: &[(&str, &str)]| {
        std::fs::write(&file, toml).unwrap();
        raftcache(&["config", "check", file.to_str().unwrap()], env)
    };
    let lone = "[cluster]\nexpected_nodes = 1\nreplicas = 1\n";
    let output = check(lone, &[("RAFTCACHE_NODE__ID", "1")]);
    assert_eq!((output.status.code(), text(&output.stdout)), (Some(0), "OK\n".to_owned()));

    let output = check("[raft]\nheartbeat = \"5ms\"\nelection_min = 300\n", &[]);
    assert_eq!(output.status.code(), Some(2));
    assert!(output.stdout.is_empty());
    let said = text(&output.stderr);
    for problem in ["raft.heartbeat is 5ms", "needs a unit, for example", "node.id"] {
        assert!(said.contains(problem), "{problem} in:\n{said}");
    }
}

#[test]
fn an_unreachable_node_is_an_error_and_not_an_answer() {
    let commands = [
        (&["get", "k"][..], 3),
        (&["set", "k", "v"], 3),
        (&["del", "k"], 3),
        (&["incr", "k"], 3),
        (&["scan"], 3),
        (&["call", "GET", "k"], 3),
        (&["alarm", "list"], 3),
        (&["alarm", "ack", "--all"], 3),
        (&["status"], 1),
        (&["health"], 1),
    ];
    for (args, code) in commands {
        // Port 1 of this machine: nobody listens.
        let env = [("RAFTCACHE_ADDR", "127.0.0.1:1"), ("RUST_BACKTRACE", "1")];
        let output = raftcache(args, &env);
        assert_eq!(output.status.code(), Some(code), "{args:?}");
        assert!(text(&output.stdout).is_empty(), "{args:?}");
        let said = text(&output.stderr);
        assert!(said.starts_with("error: no node answers at 127.0.0.1:1: "), "{args:?}: {said}");
        assert!(said.contains("refused") && said.lines().count() == 1, "{args:?}: {said}");
    }
    let usage = raftcache(&["set", "k", "--file", "/nowhere", "--addr", "127.0.0.1:1"], &[]);
    assert_eq!(usage.status.code(), Some(2), "{}", text(&usage.stderr));
}

#[test]
fn dev_looks_at_its_ports_before_it_says_where_to_talk() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let output = raftcache(&["dev", "--nodes", "1", "--resp-port", &port], &[]);
    assert_eq!(output.status.code(), Some(2));
    assert!(output.stdout.is_empty(), "{}", text(&output.stdout));
    let said = text(&output.stderr);
    assert!(said.contains(&format!("127.0.0.1:{port} of node 1")), "{said}");
}

#[test]
fn completions_and_manual_pages_know_every_command() {
    for shell in ["bash", "zsh", "fish"] {
        let output = raftcache(&["completions", shell], &[]);
        assert!(output.status.success());
        assert!(text(&output.stdout).contains("incr"), "{shell}");
    }
    let dir = tempfile::tempdir().unwrap();
    let man = dir.path().join("man1");
    let output = raftcache(&["man", man.to_str().unwrap()], &[]);
    assert!(output.status.success(), "{}", text(&output.stderr));
    let whole = std::fs::read_to_string(man.join("raftcache.1")).unwrap();
    assert!(whole.contains("Exit codes"), "{whole}");
    assert!(
        man.join("raftcache-scan.1").is_file() && man.join("raftcache-config-check.1").is_file()
    );
}

/// `raftcache serve` in the background, killed when this is dropped.
struct Node(Child);

impl Node {
    fn start(ports: &[u16], extra: &[&str]) -> (Node, tempfile::TempDir) {
        let dir = tempfile::tempdir().unwrap();
        let addr = |at: usize| format!("127.0.0.1:{}", ports[at]);
        let child = Command::new(raftcache_test_support::binary())
            .args(["serve", "--node-id", "1", "--grpc", &addr(0), "--http", &addr(1)])
            .args(["--peer", &addr(2), "--resp", &addr(4)])
            .args(["--data-dir", dir.path().to_str().unwrap()])
            .args(extra)
            .env_clear()
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("the binary runs");
        (Node(child), dir)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.0.kill().expect("it runs until here");
        self.0.wait().expect("it was started here");
    }
}

/// Asks again until `raftcache health` ends with `code` and says `said`.
fn health_says(grpc: &str, code: i32, said: &str) {
    let started = now();
    loop {
        let output = raftcache(&["health", "--addr", grpc], &[]);
        let shown = text(&output.stdout);
        if output.status.code() == Some(code) && shown.contains(said) {
            return;
        }
        assert!(
            now() - started < Duration::from_secs(120),
            "{:?} {shown} {}",
            output.status,
            text(&output.stderr)
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn health_is_0_only_once_the_node_is_ready() {
    let ports = ports::free_ports(5, 1);
    let grpc = format!("127.0.0.1:{}", ports[0]);
    let seeds = format!("127.0.0.1:{},127.0.0.1:{}", ports[2], ports[3]);
    let waits = ["--seeds", &seeds, "--expected-nodes", "2", "--replicas", "1"];
    let (node, _dir) = Node::start(&ports, &waits);
    health_says(&grpc, 1, "not ready: ");
    drop(node);
    let gone = raftcache(&["health", "--addr", &grpc], &[]);
    assert_eq!(gone.status.code(), Some(1), "an unreachable node is not ready either");
    let (_node, _dir) = Node::start(&ports, &LONE);
    health_says(&grpc, 0, "ready\n");
    every_command_asks_it(&ports);
    redis_commands_are_called(&grpc);
}

fn redis_commands_are_called(grpc: &str) {
    let call = |args: &[&str]| {
        let output = raftcache(&[&["call"], args].concat(), &[("RAFTCACHE_ADDR", grpc)]);
        (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
    };
    for (args, shown) in [
        (&["SETBIT", "bits", "7", "1"][..], "0\n"),
        (&["INCRBY", "-n", "-5"], "-5\n"),
        (&["--", "SET", "flag", "--json"], "OK\n"),
        (&["MGET", "-n", "absent", "flag"], "-5\n\n--json\n"),
        (&["--json", "EVAL", "-- one\nreturn 1", "0"], "{\"reply\":{\"integer\":1}}\n"),
    ] {
        assert_eq!(call(args), (0, shown.to_owned(), String::new()), "{args:?}");
    }
    for (args, code, said) in [
        (&["INCR", "flag"][..], 1, "(error) ERR value is not an integer"),
        (&["DEL", "flag", "--json"], 2, "put --json before the command"),
        (&["MULTI"], 2, "'multi' is no data command"),
    ] {
        let result = call(args);
        assert!(result.0 == code && result.1.is_empty() && result.2.contains(said), "{result:?}");
    }
}

/// What scripts see of one node.
fn every_command_asks_it(ports: &[u16]) {
    let at = |port: usize| format!("127.0.0.1:{}", ports[port]);
    let run = |args: &[&str]| {
        let output = raftcache(args, &[("RAFTCACHE_ADDR", &at(0))]);
        (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
    };
    let nothing = String::new;
    assert_eq!(run(&["get", "n"]), (1, nothing(), "the key is absent\n".to_owned()));
    assert_eq!(run(&["scan"]), (1, nothing(), "there is no such key\n".to_owned()));
    assert_eq!(run(&["incr", "n"]), (0, "1\n".to_owned(), nothing()));
    assert_eq!(run(&["incr", "n", "-5"]), (0, "-4\n".to_owned(), nothing()));
    assert_eq!(run(&["set", "text", "hello"]).0, 0);
    let (code, shown, said) = run(&["incr", "text"]);
    assert_eq!((code, shown), (1, nothing()), "{said}");
    let (code, shown, said) = run(&["set", "n", "x", "--if-absent"]);
    assert!(code == 1 && shown.is_empty() && said.starts_with("not applied: "), "{shown}{said}");
    assert_eq!(run(&["scan", "--match", "te*"]), (0, "text\n".to_owned(), nothing()));
    assert_eq!(run(&["scan", "--limit", "1"]).1.lines().count(), 1);
    assert_eq!(run(&["alarm", "list"]), (0, "no alarm is active\n".to_owned(), nothing()));
    assert_eq!(run(&["status"]).0, 0);
    let ports = [(1, "HTTP"), (2, "other nodes"), (4, "Redis clients")];
    for (port, name) in ports {
        for command in [&["get", "n"][..], &["status"]] {
            let (code, _, said) = run(&[command, &["--addr", &at(port)]].concat());
            let is = format!("error: {} is a port for {name}; use the one for gRPC", at(port));
            assert!(said.starts_with(&is), "{said}");
            assert_eq!(code, if command[0] == "get" { 2 } else { 1 });
        }
    }
    let (code, _, said) = run(&["bench", "--via", "resp", "--addr", &at(0)]);
    assert!(code == 2 && said.contains("use the one for Redis clients"), "{said}");
    a_trace_is_replayed("pipeline", &at(0));
    a_trace_is_replayed("resp", &at(4));
}

fn a_trace_is_replayed(via: &str, addr: &str) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let args = ["bench", "--via", via, "--addr", addr, "--trace", file.path().to_str().unwrap()];
    assert_eq!(raftcache(&args, &[]).status.code(), Some(2), "the file is empty");
    std::fs::write(&file, format!("{via} 1\r\n{via} 2\r\n").repeat(4)).unwrap();
    let output = raftcache(&args, &[]);
    assert!(output.status.success(), "{output:?}");
    assert!(text(&output.stdout).ends_with("75.00 % (6 hits, 2 misses)\n"), "{output:?}");
}
