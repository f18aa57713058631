//! Users outlive restarts, reach nodes that missed them, and come from settings exactly once.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::{Process, until};

use crate::half_a_turn;

/// Sends inline commands, separated by `;`, in one pipeline.
pub(super) async fn send(cluster: &ProcessCluster, at: usize, commands: &str) -> TcpStream {
    let connect = async || TcpStream::connect(&cluster.members[at].resp).ok();
    let mut stream = until("the port is open", FORMS, connect).await;
    stream.set_read_timeout(Some(FORMS)).unwrap();
    stream.write_all(format!("{commands};QUIT;").replace(';', "\r\n").as_bytes()).unwrap();
    stream
}

/// All replies but that of `QUIT`, on one line.
pub(super) fn replies(mut stream: TcpStream) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    text.strip_suffix("\r\n+OK\r\n").unwrap_or(&text).replace("\r\n", " ")
}

/// Checks the beginning of the first replies that a client would not retry.
pub(super) async fn expect(cluster: &ProcessCluster, at: usize, commands: &str, expected: &str) {
    let text = until(commands, FORMS, async || {
        let text = replies(send(cluster, at, commands).await);
        let retries = ["-TRYAGAIN", "-CLUSTERDOWN", "-UNKNOWN", "-LOADING"]
            .iter()
            .any(|code| text.contains(code));
        (!retries).then_some(text)
    })
    .await;
    assert!(text.starts_with(expected), "{commands} at node {}: {text}", at + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_node_serves_a_stranger_after_a_start_or_a_recovery() {
    let _turn = half_a_turn().await;
    let mut cluster = ProcessCluster::start(Shape { shards: 1, ..Shape::new("wal") }).await;
    expect(&cluster, 0, "SET k private", "+OK").await;
    assert!(!cluster.data_dir(0).join("users").exists());
    cluster.kill(2);
    expect(&cluster, 0, "ACL SETUSER admin on >hunter2 ~* +@all", "+OK").await;
    expect(&cluster, 0, "AUTH admin hunter2;ACL SETUSER default off", "+OK +OK").await;

    // One node missed the users and one is new. The stranger's commands come before either hears a peer.
    (0..2).for_each(|at| cluster.process(at).signal("STOP"));
    let (new, mut strangers) = (cluster.add_member(), Vec::new());
    for at in [2, new] {
        cluster.launch(at);
        for commands in
            ["GET k;SET k x;GET k", "GET k;ACL SETUSER default on", "GET k;ACL LIST", "FLUSHALL"]
        {
            strangers.push(send(&cluster, at, commands).await);
        }
        assert_eq!(cluster.page(at, "/ready").await.0, 503);
    }
    (0..2).for_each(|at| cluster.process(at).signal("CONT"));
    for text in strangers.into_iter().map(replies) {
        assert!(!["private", "+OK", "argon2"].iter().any(|served| text.contains(served)), "{text}");
    }
    for at in [2, new] {
        expect(&cluster, at, "GET k", "-NOAUTH").await;
        expect(&cluster, at, "AUTH admin hunter2;GET k", "+OK $7 private").await;
    }

    // Without a quorum: the saved users hold, and a new password is the way back.
    let file = cluster.data_dir(0).join("users");
    assert_eq!(std::fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);
    (0..4).for_each(|at| cluster.kill(at));
    cluster.launch_with(0, &["--set", "auth.password=way-back"]);
    expect(&cluster, 0, "PING", "-NOAUTH").await;
    expect(&cluster, 0, "AUTH admin hunter2;AUTH way-back", "+OK +OK").await;
    let order = format!(
        "controller recover --from 1 --gone 2,3 --accept-data-loss --password way-back --addr {}",
        cluster.members[0].grpc
    );
    until("a new controller is forced", FORMS, async || {
        let mut recover =
            Process::start("recover", cluster.dir.path(), &Vec::from_iter(order.split(' ')));
        recover.exit(FORMS).await.success().then_some(())
    })
    .await;
    expect(&cluster, 0, "AUTH way-back;ACL DELUSER nobody", "+OK :0").await;
    std::fs::remove_dir_all(cluster.data_dir(1)).unwrap();
    cluster.launch_with(1, &["--set", "auth.required=true"]);
    let logs_in = async || {
        (replies(send(&cluster, 1, "AUTH admin hunter2;AUTH way-back").await) == "+OK +OK")
            .then_some(())
    };
    until("the empty node has the users", FORMS, logs_in).await;
    expect(&cluster, 0, "GET k", "-NOAUTH").await;
    let log = cluster.process(0).err() + &cluster.process(0).out();
    assert!(
        log.contains("user set")
            && !["hunter2", "way-back", "argon2"].iter().any(|secret| log.contains(secret)),
        "{log}"
    );
}

pub(super) async fn refusal(cluster: &mut ProcessCluster, flags: &[&str]) -> String {
    cluster.launch_with(0, flags);
    let mut process = cluster.running[0].take().unwrap();
    assert!(!process.exit(FORMS).await.success());
    process.err()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn settings_are_imported_when_they_change_and_never_again() {
    let _turn = half_a_turn().await;
    let flags = &["--set", "auth.required=true"];
    let mut cluster = ProcessCluster::prepare(Shape { nodes: 1, flags, ..Shape::new("memory") });
    assert!(
        refusal(&mut cluster, &[]).await.contains("auth.required is set, but there are no users")
    );
    let (file, saved) = (cluster.dir.path().join("users.acl"), cluster.data_dir(0).join("users"));
    let setting = format!("auth.acl_file={}", file.display());
    let flags = ["--set", &setting, "--set", "auth.password=first"];
    std::fs::write(&file, "user a on >pa\nuser b\nuser default on nopass\n").unwrap();
    cluster.launch_with(0, &flags);
    expect(&cluster, 0, "AUTH a pa;AUTH first", "+OK +OK").await;
    expect(
        &cluster,
        0,
        "AUTH first;ACL SETUSER c on >pc;ACL SETUSER default >second",
        "+OK +OK +OK",
    )
    .await;
    expect(
        &cluster,
        0,
        "AUTH second;ACL SETUSER default resetpass >second;ACL DELUSER b x",
        "+OK +OK :1",
    )
    .await;

    // First the directory knows the settings, then only the cluster does.
    for is_damaged in [false, true] {
        cluster.kill(0);
        if is_damaged {
            std::fs::write(&saved, "damaged").unwrap();
            assert!(refusal(&mut cluster, &flags).await.contains("delete the file `users`"));
            std::fs::remove_file(&saved).unwrap();
        }
        cluster.launch_with(0, &flags);
        cluster.ready(0).await;
        expect(
            &cluster,
            0,
            "AUTH second;ACL USERS;AUTH first",
            "+OK *3 $1 a $1 c $7 default -WRONGPASS",
        )
        .await;
    }

    // A line of `ACL LIST` is a line of an ACL file.
    let list = replies(send(&cluster, 0, "AUTH second;ACL LIST").await);
    let rules = list.split("user a ").nth(1).unwrap().split(" $").next().unwrap();
    std::fs::write(&file, format!("user d {rules}")).unwrap();
    for flags in [&flags[..], &[]] {
        cluster.kill(0);
        cluster.launch_with(0, flags);
        cluster.ready(0).await;
        expect(&cluster, 0, "AUTH d pa;AUTH second;ACL USERS", "+OK +OK *3 $1 c $1 d $7 default")
            .await;
    }
}
