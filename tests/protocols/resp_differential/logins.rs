//! Connections whose user changes, and `ACL LOG`, beside Valkey.

use raftcache_test_support::harness::FORMS;
use raftcache_test_support::process::until;

use crate::resp::client::{Client, Reply, bulk, ok};
use crate::resp::nodes::Nodes;
use crate::resp_differential::redis::{Oracle, Redis};

/// A tracking client gets this push whenever its node may have missed a change.
const INVALIDATE_ALL: &str = ">2\r\n$10\r\ninvalidate\r\n_\r\n";

/// Waits until the server has this user.
async fn log_in(address: &str, login: &str) -> Client {
    let (mut client, auth) = (Client::connect(address).await, format!("AUTH {login}"));
    until(&auth, FORMS, async || (client.ask(&auth).await == ok()).then_some(())).await;
    client
}

/// Connections of a user in each state in which one can wait.
async fn waiting(address: &str, user: &str) -> Vec<Client> {
    let (login, mut clients) = (format!("{user} old"), Vec::new());
    for commands in ["PING", "HELLO 3;CLIENT TRACKING ON", "MULTI;DEL kept", "SUBSCRIBE news"] {
        let mut client = log_in(address, &login).await;
        for command in commands.split(';') {
            assert!(!matches!(client.ask(command).await, Reply::Error(_)), "{command}");
        }
        clients.push(client);
    }
    let mut blocked = log_in(address, &login).await;
    blocked.send(b"BLPOP jobs 0\r\nDEL kept\r\n").await;
    let mut monitor = log_in(address, &login).await;
    let is_blocked =
        async || monitor.ask("CLIENT LIST").await.text().contains("flags=b").then_some(());
    until("the client is blocked", FORMS, is_blocked).await;
    assert_eq!(monitor.ask("MONITOR").await, ok());
    clients.extend([blocked, monitor]);
    clients
}

/// Checks that `change` closes the connections of its user at all servers, without a reply, and no others.
async fn assert_closes(addresses: &[String], change: &str) {
    let user = change.split(' ').nth(2).unwrap();
    let mut admin = Client::connect(&addresses[0]).await;
    assert_eq!(admin.ask(&format!("ACL SETUSER {user} on >old ~* &* +@all")).await, ok());
    assert_eq!(admin.ask("SET kept 1").await, ok());
    let (mut revoked, mut others) = (Vec::new(), Vec::new());
    for address in addresses {
        let mut other = log_in(address, &format!("{user} old")).await;
        assert_eq!(other.ask("AUTH default any").await, ok());
        others.push(other);
        revoked.extend(waiting(address, user).await);
    }
    admin.ask(change).await;
    for mut client in revoked {
        assert_eq!(client.rest().await.replace(INVALIDATE_ALL, ""), "", "{change}");
    }
    assert_eq!(admin.ask("RPUSH jobs one").await, Reply::Integer(1));
    for mut other in others {
        assert_eq!(other.ask("GET kept").await, bulk("1"), "{change}");
    }
    assert_eq!(admin.ask("LPOP jobs").await, bulk("one"));
}

/// The replies to a client that rotates its own password, and then deletes its own user.
async fn own_changes(address: &str) -> (Vec<Reply>, String) {
    Client::connect(address).await.ask("ACL SETUSER own on >a ~* +@all").await;
    let (mut own, mut replies) = (log_in(address, "own a").await, Vec::new());
    for command in ["ACL SETUSER own >b", "PING", "ACL SETUSER own <a", "AUTH own b", "PING"] {
        replies.push(own.ask(command).await);
    }
    own.send(b"SET kept 2\r\nACL DELUSER own\r\nDEL kept\r\n").await;
    (replies, own.rest().await)
}

/// `ACL LOG` after each kind of denial, without times and addresses.
async fn denials(address: &str) -> Vec<String> {
    let mut admin = Client::connect(address).await;
    admin.ask("ACL SETUSER few on >a ~a* +@all -del").await;
    let mut few = log_in(address, "few a").await;
    admin.ask("ACL LOG RESET").await;
    let commands = "CLIENT SETNAME shop;SELECT 2;AUTH few b;HELLO 2 AUTH nobody b;GET b;STRLEN b;DEL a;\
                    PUBLISH news 1;MULTI;GET c";
    for command in commands.split(';') {
        few.ask(command).await;
    }
    let stable = ["name=", "flags=", "db=", "multi=", "cmd=", "user=", "resp="];
    let is_stable = |field: &&str| stable.iter().any(|name| field.starts_with(name));
    let log = admin.ask("ACL LOG").await;
    let fields = log.items().iter().flat_map(|entry| entry.items().chunks(2));
    let mut found = Vec::from_iter(fields.map(|pair| match pair[0].text() {
        "client-info" => Vec::from_iter(pair[1].text().split(' ').filter(is_stable)).join(" "),
        "count" | "reason" | "context" | "object" | "username" => format!("{pair:?}"),
        name => format!("{name} {:?}", std::mem::discriminant(&pair[1])),
    }));
    for command in ["LOG -1", "LOG x", "LOG 1 2", "DRYRUN few get b", "DRYRUN few del a"] {
        found.push(format!("{:?}", admin.ask(&format!("ACL {command}")).await));
    }
    found
}

async fn compare_on(shards: u16) {
    let Some(valkey) = Redis::start_as(Oracle::Valkey9).await else { return };
    let theirs = [format!("127.0.0.1:{}", valkey.port)];
    let nodes = Nodes::start(3, |config| config.cluster.shards = shards).await;
    let ours = &nodes.resp;
    assert_closes(&theirs, "ACL DELUSER deleted").await;
    // After the last two, Valkey goes on serving the connections: see docs/operate/security.md.
    for change in ["ACL DELUSER deleted", "ACL SETUSER off off", "ACL SETUSER changed <old >new"] {
        assert_closes(ours, change).await;
    }
    assert_eq!(own_changes(&ours[1]).await, own_changes(&theirs[0]).await);
    assert_eq!(denials(&ours[2]).await, denials(&theirs[0]).await);

    // The first password closes the clients that needed none. Its sender follows, unless it logs in.
    let (mut admin, mut idle) = (nodes.client(0).await, nodes.client(1).await);
    assert_eq!(idle.ask("GET kept").await, bulk("2"));
    assert_eq!(admin.ask("ACL SETUSER default >first").await, ok());
    assert_eq!(idle.rest().await, "");
    admin.send(b"DEL kept\r\n").await;
    assert_eq!(admin.rest().await, "");
    let mut stranger = nodes.client(1).await;
    assert!(stranger.ask("GET kept").await.text().starts_with("NOAUTH"));
    assert_eq!(stranger.ask("AUTH changed new").await, ok());
    assert_eq!(stranger.ask("GET kept").await, bulk("2"));
    nodes.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_logins_are_closed_and_denials_logged_on_one_shard() {
    compare_on(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_logins_are_closed_and_denials_logged_on_six_shards() {
    compare_on(6).await;
}
