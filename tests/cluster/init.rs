//! `raftcache init`: its files, the conversion of a `redis.conf`, and the settings that it relies on.
//! `make test-package` starts three hosts from the package.

mod carried_over;
mod real_servers;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::PathBuf;
use std::process::Command;

use raftcache_test_support::harness::{FORMS, ProcessCluster, Shape};
use raftcache_test_support::process::until;

use crate::half_a_turn;

const HOSTS: &str = "10.0.0.1,10.0.0.2,10.0.0.3";
const NODE: &str = "raftcache-cluster/nodes/10.0.0.2";

/// A working directory for the commands.
struct Scratch(tempfile::TempDir);

impl Scratch {
    fn with(files: &[(&str, &[u8])]) -> Self {
        let scratch = Scratch(tempfile::tempdir().unwrap());
        for (name, bytes) in files {
            fs::create_dir_all(scratch.path(name).parent().unwrap()).unwrap();
            fs::write(scratch.path(name), bytes).unwrap();
        }
        scratch
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap()
    }

    /// `raftcache` with the words of `line`.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(raftcache_test_support::binary());
        command.args(line.split(' ')).current_dir(&self.0).env_clear();
        command
    }

    /// Returns both outputs, on one line.
    #[track_caller]
    fn run(&self, line: &str, code: i32) -> String {
        let output = self.command(line).output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {said}");
        Vec::from_iter(said.split_whitespace()).join(" ")
    }

    #[track_caller]
    fn convert(&self, flags: &str, code: i32) -> String {
        self.run(&format!("init --from redis.conf {flags} {HOSTS}"), code)
    }

    /// The settings of a node, as it reads them.
    fn settings(&self, node: &str) -> String {
        self.run(&format!("serve --print-config --config {node}/node.toml"), 0)
    }

    /// Every file and directory, with its mode and its bytes.
    fn tree(&self) -> BTreeMap<PathBuf, (u32, Vec<u8>)> {
        let (mut all, mut dirs) = (BTreeMap::new(), vec![self.0.path().to_owned()]);
        while let Some(dir) = dirs.pop() {
            for path in dir.read_dir().unwrap().map(|entry| entry.unwrap().path()) {
                let about = path.symlink_metadata().unwrap();
                let bytes = if about.is_file() { fs::read(&path).unwrap() } else { Vec::new() };
                dirs.extend(about.is_dir().then(|| path.clone()));
                all.insert(path, (about.permissions().mode() & 0o777, bytes));
            }
        }
        all
    }
}

#[track_caller]
fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "no {part:?} in: {text}");
    }
}

#[test]
fn a_store_and_a_cache_get_their_settings() {
    let plain = ["standalone = true", "required = true", "durability = \"wal\"", "id = 2 "];
    let store = Scratch::with(&[]);
    let said =
        store.run(&format!("init --store --lease-reads --zones a,b,c --maxmemory 2gb {HOSTS}"), 0);
    assert_has(
        &said,
        &["old values", "./raftcache-cluster/deploy.sh . ./raftcache-cluster/env raftcache doctor"],
    );
    assert_has(&store.settings(NODE), &plain);
    assert_has(
        &store.settings(NODE),
        &[
            "resp = \"10.0.0.2:6379\"",
            "eviction = \"noeviction\"",
            "linearizable_reads = \"lease\"",
            "zone = \"b\"",
            "maxmemory = \"2GiB\"",
        ],
    );
    let cache = Scratch::with(&[]);
    cache.run("init --cache A.example. b.example, [FD00::3]", 0);
    let settings = cache.settings("raftcache-cluster/nodes/b.example");
    assert_has(&settings, &plain);
    assert_has(
        &settings,
        &[
            "resp = \"0.0.0.0:6379\"",
            "resp = \"b.example:6379\"",
            "eviction = \"lru\"",
            "on_majority_loss = \"empty\"",
            "linearizable_reads = \"quorum\"",
            "[\"a.example:9001\", \"b.example:9001\", \"[fd00::3]:9001\"]",
        ],
    );
}

#[test]
fn only_a_flag_or_a_redis_conf_replaces_a_default() {
    let (lru, none) = ("eviction = \"lru\"", "eviction = \"noeviction\"");
    let keys = ["eviction", "on_majority_loss", "pop_delivery", "cross_shard", "protected_mode"];
    for (flags, conf, expected) in [
        ("", "", &[][..]),
        (" --store", "", &[none]),
        (" --cache", "", &[lru, "on_majority_loss = \"empty\""]),
        (" --from redis.conf", "maxmemory-policy allkeys-lru\nprotected-mode yes", &[lru]),
        (" --from redis.conf", "protected-mode NO", &[none, "protected_mode = false"]),
    ] {
        let scratch = Scratch::with(&[("redis.conf", conf.as_bytes())]);
        scratch.run(&format!("init{flags} {HOSTS}"), 0);
        let file = scratch.read(&format!("{NODE}/node.toml"));
        let named = file.lines().filter(|line| keys.iter().any(|key| line.starts_with(key)));
        let named = Vec::from_iter(named.map(|line| line.split('#').next().unwrap().trim()));
        assert_eq!(named, expected, "{flags} {conf}");
        assert_has(&scratch.settings(NODE), &["[auth]", "/etc/raftcache/password\"", "node.crt"]);
    }
}

#[test]
fn secrets_are_private_and_the_key_of_the_ca_goes_to_no_node() {
    let scratch = Scratch::with(&[]);
    let said = scratch.run(&format!("init --cache {HOSTS}"), 0);
    let [password, ca_key] =
        ["password", "ca.key"].map(|name| scratch.read(&format!("raftcache-cluster/{name}")));
    assert!(password.len() > 32 && !said.contains(password.trim()));
    for (path, (mode, bytes)) in scratch.tree() {
        let text = String::from_utf8(bytes).unwrap();
        let is_secret = text.contains("PRIVATE KEY")
            || text.contains(password.trim())
            || path.ends_with("sentinel-password");
        assert!(!(is_secret || path.is_dir()) || mode & 0o077 == 0, "{path:?}: {mode:o}");
        assert_eq!(text.contains(&ca_key), path.ends_with("raftcache-cluster/ca.key"), "{path:?}");
    }
}

#[test]
fn nothing_is_overwritten_and_a_failure_leaves_nothing() {
    let scratch = Scratch::with(&[("file", b"mine"), ("redis.conf", b"maxmemory 1kb")]);
    symlink("absent", scratch.path("link")).unwrap();
    scratch.run(&format!("init --cache {HOSTS}"), 0);
    let before = scratch.tree();
    for (arguments, problem) in [
        ("--cache a,b,c", "exists"),
        ("--cache --dir file a,b,c", "exists"),
        ("--cache --dir link/ a,b,c", "exists"),
        ("--cache --dir . a,b,c", "exists"),
        // These fail after the first files are written.
        ("--cache --dir new --from redis.conf a,b,c", "cluster.maxmemory"),
        ("--cache --dir new --zones a,b, a,b,c", "node 3 would not start: node.zone"),
        ("--cache --dir new --replicas 5 a,b,c", "cluster.replicas"),
        ("--cache --dir new --ca absent a,b,c", "ca.key"),
        ("--cache --store --dir new a,b,c", "cannot be used with"),
        ("--cache --dir new a,b", "1 or 3 to 64"),
        ("--cache --dir new a,b,A", "twice"),
        ("--cache --dir new a,b,c:6379", "without a port"),
        ("--cache --dir new a,b,../c", "../c"),
        ("--cache --dir new a,b,0.0.0.0", "one machine"),
        ("--cache --dir new a,b,localhost", "loopback"),
        ("--cache --dir new --zones x a,b,c", "one for each"),
    ] {
        assert_has(&scratch.run(&format!("init {arguments}"), 2), &[problem]);
        assert!(scratch.tree() == before, "{arguments}");
    }
}

#[test]
fn an_added_host_gets_the_ca_the_passwords_and_the_edits_of_the_cluster() {
    let scratch = Scratch::with(&[]);
    scratch.run("cert create --dir other", 0);
    scratch.run(&format!("init --store --zones a,b,c {HOSTS}"), 0);
    for (file, old, new) in
        [("haproxy.cfg", ":6380", ":7000"), ("nodes/10.0.0.3/node.toml", ":6379", ":7001")]
    {
        let file = format!("raftcache-cluster/{file}");
        fs::write(scratch.path(&file), scratch.read(&file).replace(old, new)).unwrap();
    }
    let before = scratch.tree();
    for (arguments, problem) in [
        ("--zones a 10.0.0.2", "twice"),
        ("10.0.0.4", "give --zones"),
        ("--zones a --ca other 10.0.0.4", "not the CA"),
        ("--zones a --dir other 10.0.0.4", "no directory of init"),
        ("--zones a, 10.0.0.4,10.0.0.5", "node 5 would not start"),
        ("--zones a --cache 10.0.0.4", "cannot be used with"),
    ] {
        assert_has(&scratch.run(&format!("init --add {arguments}"), 2), &[problem]);
        assert!(scratch.tree() == before, "{arguments}");
    }
    let said = scratch.run("init --add --zones a,b 10.0.0.4 five.example", 0);
    assert_has(&said, &["deploy.sh --only 10.0.0.4,five.example"]);
    let (fifth, after) = ("raftcache-cluster/nodes/five.example", scratch.tree());
    assert_has(
        &scratch.settings(fifth),
        &["id = 5 ", "zone = \"b\"", "\"0.0.0.0:7001\"", "\"five.example:7001\"", "noeviction"],
    );
    assert_has(&scratch.settings(fifth), &["expected_nodes = 3 ", "\"10.0.0.1:9001\", "]);
    for name in ["ca.crt", "password", "sentinel-password"] {
        let [old, new] = [NODE, fifth].map(|node| &after[&scratch.path(node).join(name)]);
        assert_eq!(old, new, "{name}");
    }
    let proxy = scratch.read("raftcache-cluster/haproxy.cfg");
    assert_has(&proxy, &[":7000", "node4 10.0.0.4:27101", "ready/node5", "five.example:8081"]);
    assert_has(&scratch.read("raftcache-cluster/env"), &["3:8080,10.0.0.4:8080,five.example:8080"]);
    let changed = before.keys().filter(|path| before[*path] != after[*path]);
    assert_eq!(
        Vec::from_iter(changed.map(|path| path.file_name().unwrap())),
        ["env", "haproxy.cfg"]
    );
}

#[test]
fn the_proxy_checks_each_host_with_tls_and_follows_names() {
    let scratch = Scratch::with(&[]);
    scratch.run("init --cache 10.0.0.1 fd00::2 node1.example", 0);
    let written = scratch.read("raftcache-cluster/haproxy.cfg");
    assert_has(
        &written,
        &[
            "server node1 10.0.0.1:27101 tcp-ut 15s track master/node1\n",
            "server any-node2 [fd00::2]:27101 tcp-ut 15s backup track ready/node2\n",
            "server node3 ipv4@node1.example:8081\n",
            "server node3-dns node1.example:27101 tcp-ut 15s track master/node3-dns resolvers dns",
            "\nresolvers dns\n",
        ],
    );
    assert_eq!(written.matches("    server ").count(), 16);
    assert_eq!(written.matches("default-server check check-ssl ca-file ca.crt").count(), 2);
}

const REDIS_CONF: &str = "# Speicher f\u{fc}r Sitzungen\nbind 127.0.0.1 -::1\nport 6380\nmaxmemory 1gb\n\tMaxMemory  512m \n\
    maxmemory-policy Volatile-LFU\nrequirepass \"a b\\x23\\\"c\"\nnotify-keyspace-events \"Exm\"\nsave \"\"\n\
    masterauth hunter2\nhz 10\nloglevel notice\n";

#[test]
fn a_redis_conf_converts_also_as_windows_saves_it() {
    let crlf = REDIS_CONF.replace('\n', "\r\n");
    let marked = format!("\u{feff}{crlf}");
    let utf16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
    let big_endian = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_be_bytes));
    let ansi = Vec::from_iter(crlf.chars().map(|c| u8::try_from(c).unwrap()));
    for bytes in [REDIS_CONF.as_bytes(), marked.as_bytes(), &utf16, &big_endian, &ansi] {
        let scratch = Scratch::with(&[("redis.conf", bytes)]);
        let said = scratch.convert("--cache", 0);
        let (_, left) = said.split_once("Left:").unwrap();
        assert_has(left, &["port 6380", "\"m\"", "masterauth", "hz", "log.filter"]);
        assert!(!said.contains("hunter2") && !said.contains("a b#"), "{said}");
        assert_eq!(scratch.read(&format!("{NODE}/password")), "a b#\"c\n");
        assert_has(
            &scratch.settings(NODE),
            &[
                "maxmemory = \"500000KiB\"",
                "eviction = \"volatile-lfu\"",
                "notify_keyspace_events = \"xE\"",
                "resp = \"off\"",
            ],
        );
    }
    let scratch = Scratch::with(&[("redis.conf", REDIS_CONF.as_bytes())]);
    assert_has(
        &scratch.convert("--store --maxmemory 1GiB --redis-tls on", 0),
        &["a store does not evict"],
    );
    let settings = scratch.settings(NODE);
    assert_has(&settings, &["maxmemory = \"1GiB\"", "eviction = \"noeviction\""]);
    assert!(!settings.contains("resp = \"off\""), "{settings}");
}

#[test]
fn users_and_the_choice_of_tls_come_from_the_files_that_it_names() {
    let conf = b"include conf.d/*.conf\naclfile 'C:\\absent\\users.acl'\nrequirepass old\nacl-pubsub-default allchannels";
    let scratch = Scratch::with(&[
        ("redis.conf", conf),
        ("conf.d/tls.conf", b"port 0\ntls-port 6379\ntls-ca-cert-file ../old/ca.crt\n"),
        ("conf.d/tls.conf.bak", b"port 6379\n"),
        ("users.acl", b"user default off\r\nuser shop on >hunter2 ~shop:* +@read\r\n"),
    ]);
    scratch.run("cert create --dir old", 0);
    assert_has(&scratch.convert("--cache", 0), &["default, shop", "user raftcache-admin is in"]);
    let users = scratch.read(&format!("{NODE}/users.acl"));
    assert_has(
        &users,
        &["user default off", "user shop on #", "~shop:* &*", "user raftcache-admin on #"],
    );
    assert!(!users.contains("hunter2"));
    assert_has(&scratch.settings(NODE), &["resp = \"mutual\""]);
    let cas = ["raftcache-cluster/ca.crt", "old/ca.crt"].map(|name| scratch.read(name));
    assert_eq!(scratch.read(&format!("{NODE}/ca.crt")), cas[0], "only --ca widens the trust");

    scratch.convert("--cache --ca old --dir signed", 0);
    assert_eq!(scratch.read("signed/nodes/10.0.0.1/ca.crt"), cas[1]);
    assert!(!scratch.path("signed/ca.key").exists());
}

#[test]
fn the_report_names_included_files_and_what_clients_need_from_now_on() {
    let conf =
        b"include /absent/conf.d/*.conf\ninclude conf.d/*.none\nrequirepass old\naclfile users.acl";
    let scratch = Scratch::with(&[
        ("redis.conf", conf),
        ("conf.d/tls.conf", b"port 0\ntls-port 6379\ntls-cert-file old.crt\n"),
        ("users.acl", b"user shop on >hunter2 ~* +@all\n"),
    ]);
    let said = scratch.convert("--cache --redis-tls on --replicas 1", 0);
    assert_has(&said, &["conf.d/tls.conf\"", "*.none\": NO FILE MATCHES", "Clients now need it"]);
    assert_has(&said, &["in the file, clients need TLS and a certificate", "none may fail"]);
    assert!(!said.contains("set tls.cert"), "{said}");
}

#[test]
fn a_line_that_cannot_be_carried_over_is_named_without_its_password() {
    for (conf, problem) in [
        (&b"\nrequirepass \"hunter2"[..], "line 2: the quotes"),
        (b"requirepass hunter2 # mine", "line 1: requirepass: expected one value"),
        (b"requirepass hunter2\xe4", "not UTF-8"),
        (b"requirepass\xc2\xa0hunter2", "expected a directive"),
        (b"hunter2", "expected a directive"),
        (b"maxmemory lots", "maxmemory: the value is not a size"),
        (b"maxmemory-policy newest", "unknown eviction policy"),
        (b"protected-mode maybe", "expected one of yes, no"),
        (b"user shop on hunter2", "modifier number 2"),
        (b"user shop on\nuser shop off", "line 2: user: the name shop is taken"),
        (b"aclfile absent.acl", "cannot find"),
        (b"include redis.conf", "includes itself"),
        (b"sentinel monitor mymaster", "expected monitor, a name"),
        (b"rename-command hunter2", "expected a command"),
        (b"# port 6379", "no directive"),
    ] {
        let scratch = Scratch::with(&[("redis.conf", conf)]);
        let said = scratch.convert("--cache", 2);
        assert!(said.contains(problem) && !said.contains("hunter2"), "{said}");
        assert!(!scratch.path("raftcache-cluster").exists());
    }
}

#[test]
fn a_node_points_from_the_words_of_redis_to_its_own() {
    for (text, hint) in [
        (REDIS_CONF, "raftcache init --from"),
        ("maxmemory-policy = \"noeviction\"", "did you mean cluster.eviction?"),
        ("[cluster]\nmaxmemory_policy = \"noeviction\"", "did you mean cluster.eviction?"),
        ("requirepass = \"hunter2\"", "did you mean auth.password?"),
        ("[cluster]\nnotify-keyspace-events = \"EX\"", "Invalid event class"),
    ] {
        let said = Scratch::with(&[("file", text.as_bytes())]).run("config check file", 2);
        assert!(said.contains(hint) && !said.contains("hunter2"), "{said}");
    }
    let broken = Scratch::with(&[("file", b"[cluster]\nmaxmemory = 1gb")]);
    assert!(!broken.run("config check file", 2).contains("raftcache init"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_turns_on_what_is_off_and_keeps_the_choice_of_an_application() {
    let _turn = half_a_turn().await;
    let flags =
        &["--set=cluster.pop_delivery=at-least-once", "--set=cluster.notify_keyspace_events=Ex"];
    let mut cluster = ProcessCluster::prepare(Shape::new("wal"));
    cluster.launch(0);
    cluster.launch(1);
    cluster.launch_with(2, flags);
    cluster.all_ready().await;
    let url = format!("redis://{}", cluster.members[2].resp);
    let config = |line: &str| {
        let mut connection = redis::Client::open(url.as_str())?.get_connection()?;
        redis::cmd("CONFIG")
            .arg(Vec::from_iter(line.split(' ')))
            .query::<redis::Value>(&mut connection)
    };
    let shows = async |name: &str, value: &str| {
        let expected =
            redis::Value::Array([name, value].map(|it| redis::Value::BulkString(it.into())).into());
        until(name, FORMS, async || {
            config(&format!("GET {name}")).ok().filter(|it| *it == expected)
        })
        .await;
    };
    shows("pop-delivery", "at-least-once").await;
    shows("notify-keyspace-events", "xE").await;
    config("SET notify-keyspace-events gK pop-delivery at-most-once").unwrap();
    cluster.kill(2);
    cluster.launch_with(2, flags);
    cluster.all_ready().await;
    shows("pop-delivery", "at-least-once").await;
    shows("notify-keyspace-events", "gK").await;
}
