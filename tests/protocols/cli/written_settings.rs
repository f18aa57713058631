//! Settings as people write them, with the real binary: where its data goes, what it logs, what clients are told.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use raftcache_test_support::ports;

use super::{LONE, Node, health_says, raftcache, text};

/// Runs `command` in `dir` until the node at the first port is ready. Its log is the file `log` there.
fn start(dir: &Path, ports: &[u16], mut command: Command, env: &[(&str, &str)]) -> Node {
    let log = File::create(dir.join("log")).unwrap();
    command.current_dir(dir).env_clear().envs(env.iter().copied());
    let node = Node(command.stdout(Stdio::null()).stderr(log).spawn().unwrap());
    health_says(&format!("127.0.0.1:{}", ports[0]), 0, "ready\n");
    node
}

fn serve(dir: &Path, ports: &[u16], env: &[(&str, &str)]) -> Node {
    let mut command = Command::new(raftcache_test_support::binary());
    command.args(["serve", "--node-id", "1"]).args(LONE);
    for (flag, port) in ["--grpc", "--http", "--resp", "--peer"].iter().zip(ports) {
        command.args([*flag, format!("127.0.0.1:{port}").as_str()]);
    }
    start(dir, ports, command, env)
}

fn log(dir: &Path) -> String {
    std::fs::read_to_string(dir.join("log")).unwrap()
}

#[test]
fn a_new_node_puts_its_data_where_the_guessed_variable_says() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports::free_ports(4, 1));
    let env = [("RAFTCACHE_DATA_DIR", "volume"), ("RAFTCACHE_LOG__FILTER", "warning")];
    let _node = serve(dir.path(), &ports, &env);
    assert!(dir.path().join("volume/identity").is_file() && !dir.path().join("data").exists());
    assert!(log(dir.path()).contains("RAFTCACHE_NODE__DATA_DIR"), "{}", log(dir.path()));
}

#[test]
fn a_node_with_data_keeps_its_directory_and_warns_whatever_its_filter() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports::free_ports(4, 1));
    let grpc = format!(" http://127.0.0.1:{}", ports[0]);
    let ask = |args: &[&str]| raftcache(args, &[("RAFTCACHE_ADDR", &grpc)]);
    let node = serve(dir.path(), &ports, &[]);
    assert!(ask(&["set", "k", "kept", "--timeout-ms", "1m"]).status.success());
    drop(node);
    let env = [("RAFTCACHE_DATA_DIR", "volume"), ("RAFTCACHE_LOG__FILTER", "error")];
    let _node = serve(dir.path(), &ports, &env);
    assert_eq!(text(&ask(&["get", "k", "--timeout-ms", "1m"]).stdout).trim(), "kept");
    assert!(!dir.path().join("volume").exists());
    assert!(log(dir.path()).contains("RAFTCACHE_DATA_DIR is ignored"), "{}", log(dir.path()));
}

#[test]
fn redis_clients_are_not_sent_to_a_wildcard() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports::free_ports(4, 1));
    let wildcard = format!("0.0.0.0:{}", ports[2]);
    let env = [("RAFTCACHE_ADVERTISE__RESP", &*wildcard), ("RAFTCACHE_RESP__STANDALONE", "no")];
    let _node = serve(dir.path(), &ports, &env);
    let mut socket = TcpStream::connect(("127.0.0.1", ports[2])).unwrap();
    socket.write_all(b"CLUSTER NODES\r\nQUIT\r\n").unwrap();
    let mut nodes = String::new();
    socket.read_to_string(&mut nodes).unwrap();
    assert!(nodes.contains(&format!(" 127.0.0.1:{}@", ports[2])), "{nodes}");
    assert!(log(dir.path()).contains("advertise.resp is 0.0.0.0"), "{}", log(dir.path()));
}

#[test]
fn dev_takes_the_same_spellings_and_warns_of_variables() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports::free_ports(4, 1));
    let mut command = Command::new(raftcache_test_support::binary());
    command.args("dev --nodes 1 --data-dir nodes --durability WAL_ASYNC".split(' '));
    command.args(["--shard-size-max", "128Mi", "--log-filter", "notice"]);
    for (name, port) in ["grpc", "http", "resp", "peer"].iter().zip(&ports) {
        command.arg(format!("--{name}-port={port}"));
    }
    let _node = start(dir.path(), &ports, command, &[("RAFTCACHE_DURABILITY", "memory")]);
    let log = log(dir.path());
    assert!(log.contains("RAFTCACHE_DURABILITY is ignored") && log.contains("INFO"), "{log}");
}

#[test]
fn a_variable_that_is_not_utf8_is_refused() {
    let mut command = Command::new(raftcache_test_support::binary());
    command.args(["serve", "--print-config", "--node-id", "1"]).args(LONE).env_clear();
    let output = command.env("RAFTCACHE_NODE__ZONE", OsStr::from_bytes(b"\xfc")).output().unwrap();
    let said = text(&output.stderr);
    assert!(
        !output.status.success() && said.contains("RAFTCACHE_NODE__ZONE is not UTF-8"),
        "{said}"
    );
}

/// Runs the arguments in `line`, in `dir`.
fn run_in(dir: &Path, line: &str, env: &[(&str, &str)]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raftcache"));
    command.args(line.split(' ')).current_dir(dir).env_clear();
    command.envs(env.iter().copied()).output().unwrap()
}

/// Returns the number of files.
fn assert_private(path: &Path) -> usize {
    let mode = path.metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0, "{} has mode {mode:o}", path.display());
    if path.is_file() {
        return 1;
    }
    path.read_dir().unwrap().map(|entry| assert_private(&entry.unwrap().path())).sum()
}

#[test]
fn backups_and_logs_are_local_and_private() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports::free_ports(4, 1));
    let node = serve(dir.path(), &ports, &[]);
    let addrs = format!("127.0.0.1:{},", ports[0]);
    // If a path were taken for a bucket, its requests would end at the node's own port.
    let endpoint = format!("http://127.0.0.1:{}", ports[1]);
    let env = [
        ("RAFTCACHE_ADDR", addrs.as_str()),
        ("AWS_ENDPOINT_URL", endpoint.as_str()),
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
    ];
    let run = |line| run_in(dir.path(), line, &env);
    let output = run("backup create gs://key:hush@bucket/monday --timeout-ms 1m");
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{said}");
    assert!(said.contains("is a URL") && !said.contains("hush"), "{said}");
    assert!(!dir.path().join("gs:").exists());
    for line in ["backup create s3:/bucket/monday", "backup create me@host:/backups"] {
        assert_eq!(run(line).status.code(), Some(2), "{line}");
    }
    for line in [
        "set s3://key s3://value --timeout-ms 1m",
        "health --timeout-ms 1m",
        "backup create ./s3://monday --timeout-ms 1m",
    ] {
        let output = run(line);
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    }
    assert!(!run("health --addr ,").status.success(), "no node was asked");
    drop(node);
    assert!(assert_private(&dir.path().join("s3:")) >= 2);
    assert!(assert_private(&dir.path().join("data")) >= 3);
}

fn config_check(dir: &Path, env: &[(&str, &str)]) -> (Option<i32>, String) {
    let lone = "node.id = 1\ncluster = { expected_nodes = 1, replicas = 1 }";
    std::fs::write(dir.join("node.toml"), lone).unwrap();
    let output = run_in(dir, "config check node.toml", env);
    (output.status.code(), text(&output.stderr))
}

#[test]
fn config_check_reads_the_files_of_the_settings() {
    let dir = tempfile::tempdir().unwrap();
    for (variable, content, code, expected) in [
        ("RAFTCACHE_AUTH__ACL_FILE", "user a on +gett", 2, "auth.acl_file: file: line 1"),
        ("RAFTCACHE_AUTH__ACL_FILE", "user a on db=0,1", 2, "cannot be limited to databases"),
        ("RAFTCACHE_AUTH__PASSWORD_FILE", "\n", 2, "the file is empty"),
        ("RAFTCACHE_AUTH__PASSWORD_FILE", "hush \r\n", 0, "part of the password"),
        ("RAFTCACHE_AUTH__PASSWORD_FILE", "\u{a0}hush", 0, "part of the password"),
        ("RAFTCACHE_CLUSTER__SECRET_FILE", "hush", 2, "cluster.secret_file"),
        ("RAFTCACHE_TLS__CERT", "hush", 2, "tls.cert"),
    ] {
        std::fs::write(dir.path().join("file"), content).unwrap();
        let (ended, said) = config_check(dir.path(), &[(variable, "file")]);
        assert_eq!(ended, Some(code), "{content}: {said}");
        assert!(said.contains(expected) && !said.contains("hush"), "{content}: {said}");
    }
}

#[test]
fn a_node_serves_the_users_that_valkey_saved_and_warns_of_a_space_in_its_password() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports::free_ports(4, 1));
    let users = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/valkey-9.1.acl");
    std::fs::write(dir.path().join("password"), "hush \n").unwrap();
    let env = [("RAFTCACHE_AUTH__ACL_FILE", users), ("RAFTCACHE_AUTH__PASSWORD_FILE", "password")];
    let _node = serve(dir.path(), &ports, &env);
    assert!(log(dir.path()).contains("auth.password_file starts or ends"), "{}", log(dir.path()));
    let addr = format!("127.0.0.1:{}", ports[0]);
    for (line, code, expected) in [
        ("set app:1 v --user app --password pw", 0, ""),
        ("set b1 v --user app --password pw", 2, "b1"),
        ("set b1 v --user sel --password pw", 0, ""),
        ("get b1 --password-file password", 0, "part of the password"),
    ] {
        let output = run_in(dir.path(), &format!("{line} --addr {addr} --timeout-ms 1m"), &[]);
        let said = text(&output.stderr);
        assert!(output.status.code() == Some(code) && said.contains(expected), "{line}: {said}");
    }
}

#[test]
fn the_node_and_the_command_line_skip_the_same_blank_lines_of_a_password_file() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports::free_ports(4, 1));
    std::fs::write(dir.path().join("password"), "hush\n   \n").unwrap();
    std::fs::write(dir.path().join("padded"), "\u{feff}\r\n\t\r\nhush\r\n ").unwrap();
    let _node = serve(dir.path(), &ports, &[("RAFTCACHE_AUTH__PASSWORD_FILE", "password")]);
    let addr = format!("127.0.0.1:{}", ports[0]);
    for line in [
        "set k v --password-file password",
        "user add app --preset read-write --new-password-file password --password-file padded",
        "get k --user app --password hush",
    ] {
        let output = run_in(dir.path(), &format!("{line} --addr {addr} --timeout-ms 1m"), &[]);
        assert!(output.status.success(), "{line}: {}", text(&output.stderr));
    }
}

#[test]
fn a_node_without_root_certificates_starts_and_warns_of_its_collector() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), ports::free_ports(4, 1));
    let collector = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("https://{}", collector.local_addr().unwrap());
    std::fs::write(dir.path().join("roots"), "").unwrap();
    let env = [("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint.as_str()), ("SSL_CERT_FILE", "roots")];
    let (code, said) = config_check(dir.path(), &env);
    assert!(code == Some(0) && said.contains("needs root certificates"), "{said}");
    let _node = serve(dir.path(), &ports, &env);
    assert!(log(dir.path()).contains("needs root certificates"), "{}", log(dir.path()));
}
