//! Settings as people write them: every key of each kind, in the file, in variables and in flags.

use raftcache_core::text::units::{size, time};
use toml::Value;

use super::{env, loaded, lone_node, set, told};
use crate::config::*;

fn with_file(bytes: &[u8], variables: &[(&str, &str)]) -> Result<Loaded, Error> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    std::fs::write(&path, bytes).unwrap();
    let env = [lone_node(), env(variables)].concat();
    load(&Sources { file: Some(path), env, flags: Vec::new() })
}

fn with_variables(variables: &[(&str, &str)]) -> Loaded {
    with_file(b"", variables).unwrap()
}

/// Other ways to write a value.
fn spellings(key: &str, value: &Value) -> Vec<String> {
    match value {
        Value::Integer(n) => vec![format!("{n}"), format!(" 0{n}\r"), format!("{n}.0")],
        Value::Boolean(true) => ["TRUE", "yes", "On", "1"].map(str::to_owned).into(),
        Value::Boolean(false) => ["False", "no", "OFF", "0"].map(str::to_owned).into(),
        Value::String(text) if size::parse(text).is_ok() => {
            let redis = text.replace("iB", "b").to_lowercase();
            vec![text.replace("iB", "i"), redis, size::parse(text).unwrap().to_string()]
        }
        Value::String(text) if time::parse(text).is_ok() => {
            let ms = time::millis(time::parse(text).unwrap());
            let (s, ms) = (ms / 1_000, ms % 1_000);
            vec![format!("{s}.{ms:03} sec"), format!("{}m{}s{ms}ms", s / 60, s % 60)]
        }
        Value::String(text) if key.starts_with("listen.") && !key.contains("unix") => {
            vec![text.replace("127.0.0.1", "localhost"), format!("http://{text}/")]
        }
        Value::String(text) if !spelling::is_allowed(key, &"free text".into()) => {
            vec![text.to_uppercase().replace('-', "_"), format!("{text}\r")]
        }
        _ => Vec::new(),
    }
}

#[test]
fn every_key_takes_the_other_spellings_of_its_kind_from_every_source() {
    let mut expected = loaded(vec![]).config;
    expected.limits.given = raftcache_core::types::commands::fields::GivenLimits::of(|_| true);
    expected.cluster.allows_gathering = Some(false);
    expected.cluster.sets_reads = true;
    expected.resp.sets_standalone = true;
    let values = expected.values();
    let spelled = values.iter().map(|(key, value)| (key, spellings(key, value)));
    let spelled: Vec<_> = spelled.filter(|(_, texts)| !texts.is_empty()).collect();
    assert!(spelled.len() > 90, "all but lists and free text: {}", spelled.len());
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    for round in 0..4 {
        let pairs = || spelled.iter().map(|(key, texts)| (*key, &texts[round % texts.len()]));
        let lines = pairs().map(|(key, text)| format!("{key} = {}\n", Value::from(text.as_str())));
        std::fs::write(&path, lines.collect::<String>()).unwrap();
        let env = pairs().map(|(key, text)| (env_text::variable(key), text.clone())).collect();
        let flags = pairs().map(|(key, text)| set(&key.replace('_', "-"), text)).collect();
        for sources in [
            Sources { file: Some(path.clone()), ..Sources::default() },
            Sources { env, ..Sources::default() },
            Sources { flags, ..Sources::default() },
        ] {
            let loaded = load(&sources).unwrap();
            assert_eq!((&loaded.config, loaded.warnings), (&expected, vec![]), "round {round}");
        }
    }
}

#[test]
fn values_of_other_toml_types_are_understood_and_free_text_is_kept() {
    let toml = "[Node]\nzone = 1\n[cache]\ndefault-ttl = 0\n[raft]\npre_vote = 0\n\
        [memory]\nprocess_max = 2147483648\n[limits]\nkey_max = 256\n[admission]\nrequests_max = 1e+05\n";
    let config = with_file(toml.as_bytes(), &[]).unwrap().config;
    assert_eq!((config.node.zone.as_str(), config.raft.pre_vote), ("1", false));
    assert_eq!((config.memory.process_max, config.limits.key_max), (2 << 30, 256));
    assert_eq!(config.admission.requests_max, 100_000);
    let flags = vec![set("node.zone", "EU_West 01"), set("raft.snapshot_rate_max", "2MiB/s")];
    let config = loaded(flags).config;
    assert_eq!((config.node.zone.as_str(), config.raft.snapshot_rate_max), ("EU_West 01", 2 << 20));
}

#[test]
fn what_is_ambiguous_is_refused_with_what_was_probably_meant() {
    for (toml, says) in [
        ("cache.default_ttl = 300", "needs a unit, for example \"300s\";"),
        ("clients.deadline_default = 5000", "for example \"5000ms\";"),
        ("wal.flush_interval = \"10\"", "for example \"10ms\";"),
        ("cluster.replace_after = 5", "for example \"5m\";"),
        ("cache.default_ttl = \"1M\"", "minutes or months"),
        ("cache.default_ttl = -1", "is negative"),
        ("memory.process_max = 4096", "for example \"4096MiB\";"),
        ("memory.process_max = \"512m\"", "write \"512MiB\" or \"512M\""),
        ("raft.snapshot_rate_max = \"100Mb/s\"", "not a size"),
        ("clients.connections_max = \"10.000\"", "not a whole number"),
        ("cluster.shards = 1.5", "not a whole number"),
        ("listen.http = \"https://127.0.0.1:1\"", "not an address"),
        ("advertise.resp = \"redis://user@host:1\"", "not host:port"),
        ("node.data_dir = \"a\"\nnode.data-dir = \"b\"", "given twice"),
    ] {
        let (told, key) = (told(toml, &[], vec![]), toml.split(' ').next().unwrap());
        assert!(told.len() == 1 && told[0].starts_with(key) && told[0].contains(says), "{told:?}");
    }
}

#[test]
fn seeds_may_be_separated_in_other_ways() {
    for text in ["a:1 [::1]:2", "a:1;[::1]:2", "[a:1, [::1]:2]", "http://a:1,http://[::1]:2/\r"] {
        assert_eq!(
            loaded(vec![set("cluster.seeds", text)]).config.cluster.seeds,
            ["a:1", "[::1]:2"]
        );
    }
}

#[test]
fn every_list_may_be_an_array_in_every_source() {
    for (key, first, second) in [
        ("cluster.seeds", "a:1", "b:2"),
        ("http.allowed_hosts", "a", "b"),
        ("log.filter", "warn", "raftcache=debug"),
        ("sentinel.master_names", "a", "b"),
        ("tracing.headers", "a=1", "b=2"),
    ] {
        let expected = loaded(vec![set(key, &format!("{first},{second}"))]).config;
        let array = format!("['{first}', '{second}']");
        for given in [
            with_file(format!("{key} = {array}").as_bytes(), &[]).unwrap(),
            with_variables(&[(env_text::variable(key).as_str(), array.as_str())]),
            loaded(vec![set(key, &array)]),
        ] {
            assert_eq!(given.config, expected, "{key}");
        }
    }
}

#[test]
fn short_variables_count_seconds_and_bytes() {
    let on = ("RAFTCACHE_SHORT_ENV", "1");
    let send = |value| ("MAX_SEND_MSG_SIZE", value);
    let loaded = with_variables(&[on, ("TTL", "3600"), ("RPC_TIMEOUT", "2.5"), send("2097152")]);
    assert_eq!(loaded.config.cache.default_ttl, time::secs(3_600));
    assert_eq!(loaded.config.clients.deadline_default, time::ms(2_500));
    assert_eq!((loaded.config.clients.grpc_reply_max, loaded.warnings), (2 << 20, vec![]));
    assert!(told("", &[on, ("CAPACITY", "2M")], vec![])[0].contains("give entries"));
    let policy = ("RAFTCACHE_CLUSTER__EVICTION", "allkeys-lfu");
    let cluster = with_variables(&[on, ("CAPACITY", "1000"), policy]).config.cluster;
    assert_eq!((cluster.entries_max, cluster.eviction.unwrap().name()), (1_000, "lfu"));

    // None of these keeps a node from starting.
    for (toml, value, limit, says) in [
        ("", "104857600", 4 << 20, "clients.grpc_reply_max allows 1MiB to 8MiB"),
        ("", "much", 4 << 20, "clients.grpc_reply_max allows 1MiB to 8MiB"),
        ("clients.grpc_reply_max = \"3MiB\"", "2097152", 3 << 20, "is set by"),
    ] {
        let loaded = with_file(toml.as_bytes(), &[on, send(value)]).unwrap();
        assert_eq!(loaded.config.clients.grpc_reply_max, limit);
        assert!(loaded.warnings.concat().contains(says), "{:?}", loaded.warnings);
    }
}

#[test]
fn an_unknown_variable_changes_nothing_and_is_warned_of() {
    let unchanged = loaded(vec![]).config;
    for (name, meant) in [
        ("RAFTCACHE_SEEDS", "RAFTCACHE_CLUSTER__SEEDS"),
        ("RAFTCACHE_TTL", "RAFTCACHE_CACHE__DEFAULT_TTL"),
        (
            "RAFTCACHE_RESP",
            "RAFTCACHE_ADVERTISE__RESP or RAFTCACHE_LISTEN__RESP or RAFTCACHE_TLS__RESP",
        ),
        ("RAFTCACHE_SHARD_SIZE_MAX", "RAFTCACHE_CLUSTER__SHARD_SIZE_MAX"),
        ("raftcache_node__zone", "RAFTCACHE_NODE__ZONE"),
    ] {
        let loaded = with_variables(&[(name, "1")]);
        let warning = format!("{name} is no setting and is ignored; did you mean {meant}?");
        assert_eq!((&loaded.config, loaded.warnings), (&unchanged, vec![warning]));
    }
    let secret = ("RAFTCACHE_PASSWORD", "secret");
    let warning = "RAFTCACHE_PASSWORD is for clients and does not protect this node; \
        did you mean RAFTCACHE_AUTH__PASSWORD?";
    assert_eq!(with_variables(&[secret]).warnings, [warning]);
    assert_eq!(told("cluster.shards = 0", &[secret], vec![])[1], warning, "beside an error too");
}

#[test]
fn variables_of_kubernetes_and_compose_are_not_warned_of() {
    let mut variables = vec![
        ("RAFTCACHE_PORT", "tcp://10.0.0.1:8080"),
        ("RAFTCACHE_PORT_8080_TCP", "tcp://10.0.0.1:8080"),
        ("RAFTCACHE_PORT_8080_TCP_PROTO", "tcp"),
        ("RAFTCACHE_SERVICE_HOST", "10.0.0.1"),
        ("RAFTCACHE_PEER_SERVICE_PORT_GRPC", "8080"),
        ("RAFTCACHE_PEER_PORT", "tcp://10.0.0.1:9001"),
        ("RAFTCACHE_ADDR", "127.0.0.1:8080"),
        // What the image and the compose file set.
        ("RAFTCACHE_LISTEN__GRPC", "0.0.0.0:8080"),
        ("RAFTCACHE_ADVERTISE__GRPC", "127.0.0.1:8080"),
        ("RAFTCACHE_CLUSTER__MAXMEMORY", "100mb"),
        ("RAFTCACHE_CLUSTER__EVICTION", "allkeys-lru"),
        ("RAFTCACHE_CLUSTER__SHARD_SIZE_MAX", "0B"),
    ];
    let used = include_str!("../../../../../docker-compose.yml").split("${").skip(1);
    let used = used.filter_map(|rest| rest.split_once('}')?.0.split_once(":-"));
    variables.extend(used);
    assert!(variables.len() > 30, "{variables:?}");
    assert_eq!(with_variables(&variables).warnings, [""; 0]);
}

#[test]
fn a_log_filter_does_not_switch_the_log_off_by_mistake() {
    for (written, filter, warnings) in [
        ("warning", "warn", 0),
        ("NOTICE", "info", 0),
        ("info , raftcache::raft = Warning\r", "info,raftcache::raft=warn", 0),
        ("INFO,raft_engine,[request{trace=1}]", "INFO,raft_engine,[request{trace=1}]", 0),
        ("raftcache=debug", "raftcache=debug", 0),
        ("off", "off", 0),
        ("", "", 1),
        ("inof", "info,openraft=error,inof", 1),
        ("raftcahe::raft=debug", "info,openraft=error,raftcahe::raft=debug", 1),
        ("warn,debg", "warn,debg", 1),
    ] {
        let loaded = loaded(vec![set("log.filter", written)]);
        assert_eq!((loaded.config.log.filter.as_str(), loaded.warnings.len()), (filter, warnings));
    }
}

#[test]
fn the_cluster_port_is_off_or_follows_the_rules_of_the_other_ports() {
    let (listen, advertise) = ("listen.resp_cluster", "advertise.resp_cluster");
    assert_eq!(loaded(vec![set(listen, "")]).config.listen.resp_cluster, None);
    let config = with_variables(&[("RAFTCACHE_LISTEN__RESP_CLUSTER", "localhost:7101")]).config;
    assert_eq!(config.advertised().resp_cluster, "127.0.0.1:7101");
    let config =
        loaded(vec![set(listen, "10.0.0.1:7101"), set(advertise, "redis://*:17101")]).config;
    assert_eq!(config.advertised().resp_cluster, "10.0.0.1:17101");
    for (key, value, says) in [
        (listen, "here", "not empty or an address such as"),
        (listen, "127.0.0.1:7001", "which is taken by listen.resp "),
        (listen, ":7101", "advertise.resp_cluster is empty, but must be set"),
        (advertise, "cache:7101", "but listen.resp_cluster is empty"),
    ] {
        let told = told("", &[], vec![set(key, value)]);
        assert!(told.len() == 1 && told[0].contains(says), "{told:?}");
    }
}

#[test]
fn the_mode_of_the_socket_is_octal_however_it_is_written() {
    let key = "listen.unix_socket_mode";
    for text in ["770", "\"770\"", "\"0770\"", "0o770", "504"] {
        let file = with_file(format!("{key} = {text}").as_bytes(), &[]).unwrap();
        for loaded in [file, loaded(vec![set(key, text)])] {
            assert_eq!(loaded.config.listen.unix_socket_mode, SocketMode(0o770), "{text}");
        }
    }
    let long = "s".repeat(108);
    for (key, value, says) in [
        (key, "440", "not an octal mode"),
        (key, "780", "not an octal mode"),
        (key, "rwx", "not an octal mode"),
        ("listen.unix_socket", long.as_str(), "too long"),
    ] {
        let told = told("", &[], vec![set(key, value)]);
        assert!(told.len() == 1 && told[0].contains(says), "{told:?}");
    }
}

#[test]
fn a_wildcard_is_not_advertised_to_clients() {
    for (listen, wildcard, grpc, advertised) in [
        ("10.0.0.1:7001", "0.0.0.0:17001", "cache:8080", "10.0.0.1:17001"),
        ("0.0.0.0:7001", "0.0.0.0:7001", "cache:8080", "cache:7001"),
        ("0.0.0.0:7001", "*:7001", "[fd00::1]:8080", "127.0.0.1:7001"),
        ("[::]:7001", "[::]:7001", "", "[::1]:7001"),
    ] {
        let flags =
            [("listen.resp", listen), ("advertise.resp", wildcard), ("advertise.grpc", grpc)];
        let loaded = loaded(flags.map(|(key, value)| set(key, value)).into());
        assert_eq!(loaded.config.advertised().resp, advertised);
        let said = loaded.warnings.concat();
        assert!(said.starts_with("advertise.resp is") && said.contains(advertised), "{said}");
    }
    let loaded = loaded(vec![set("advertise.peer", "0.0.0.0:9001")]);
    assert_eq!(loaded.config.advertised().peer, "0.0.0.0:9001");
    assert!(loaded.warnings[0].starts_with("advertise.peer is 0.0.0.0:9001"));
}

#[test]
fn the_file_is_read_as_editors_save_it() {
    let text = "# Gr\u{f6}\u{df}e\n[node]\nzone = \"Z\u{fc}rich\"\n";
    let marked = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    for bytes in [
        marked.clone().into_bytes(),
        text.replace('\n', "\r").into_bytes(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        b"# Gr\xf6\xdfe\n[node]\nzone = \"Z\xc3\xbcrich\"\n".to_vec(),
    ] {
        assert_eq!(with_file(&bytes, &[]).unwrap().config.node.zone, "Z\u{fc}rich", "{bytes:?}");
    }
    let error = with_file(b"node.zone = \"Z\xfcrich\"", &[]).unwrap_err().to_string();
    assert!(error.contains("not UTF-8 in the value of node.zone"), "{error}");
    let unmarked = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    let error = with_file(&unmarked, &[]).unwrap_err().to_string();
    assert!(error.contains("UTF-16 without a byte order mark"), "{error}");
}

#[test]
fn a_time_whose_default_is_auto_is_read_as_other_times_are() {
    let idle = |text| loaded(vec![set("clients.idle_timeout", text)]).config.clients.idle_timeout;
    assert_eq!(idle("10 min").explicit(), Some(time::secs(600)));
    assert_eq!(idle("Auto").explicit(), None);
    let told = told("[clients]\nidle_timeout = 300\n", &[], vec![]).concat();
    assert!(told.contains("needs a unit, for example \"300s\""), "{told}");
}

#[test]
fn host_names_for_browsers_may_come_from_a_variable() {
    let loaded = with_variables(&[("RAFTCACHE_HTTP__ALLOWED_HOSTS", "cache.example, proxy")]);
    assert_eq!(loaded.config.http.allowed_hosts, ["cache.example", "proxy"]);
}

#[test]
fn shards_may_be_auto_unless_each_has_a_size() {
    for written in ["auto", "AUTO", "\"auto\""] {
        let loaded = loaded(vec![set("cluster.shards", written)]);
        assert!(loaded.config.cluster.has_auto_shards(), "{written}");
        assert!(loaded.render().contains("\nshards = \"auto\""));
    }
    for wrong in ["0", "1025", "'automatic'"] {
        let told = told(&format!("cluster.shards = {wrong}"), &[], vec![]);
        assert!(told[0].contains("auto or 1 to 1024"), "{told:?}");
    }
    let sized = loaded(vec![set("cluster.shards", "auto"), set("cluster.shard_size_max", "8MiB")]);
    assert_eq!(sized.config.cluster.shards, 6);
    assert!(sized.config.cluster.replaces_auto_shards);
    assert_eq!(
        sized.warnings,
        ["cluster.shards is auto, which means 6 with cluster.shard_size_max"]
    );
}

#[test]
fn only_a_node_that_sets_its_reads_overrides_the_cluster() {
    use raftcache_core::cluster::table::LinearizableReads::{Lease, Quorum};
    let unset = loaded(vec![]).config.cluster;
    assert_eq!((unset.linearizable_reads, unset.own_reads()), (Quorum, None));
    for (text, reads) in [("lease", Lease), ("quorum", Quorum)] {
        let from_flag = loaded(vec![set("cluster.linearizable_reads", text)]);
        let from_variable = with_file(b"", &[("RAFTCACHE_CLUSTER__LINEARIZABLE_READS", text)]);
        let toml = format!("[cluster]\nlinearizable_reads = {text:?}\n");
        for one in [from_flag, from_variable.unwrap(), with_file(toml.as_bytes(), &[]).unwrap()] {
            assert_eq!(one.config.cluster.own_reads(), Some(reads));
        }
    }
}

#[test]
fn a_number_of_shards_or_their_size_keeps_the_slots_spread() {
    let allows = |flags| loaded(flags).config.cluster.allows_gathering;
    assert_eq!(allows(vec![]), Some(true));
    assert_eq!(allows(vec![set("cluster.shards", "auto")]), Some(true));
    assert_eq!(allows(vec![set("cluster.shards", "6")]), Some(false));
    assert_eq!(allows(vec![set("cluster.shard_size_max", "8MiB")]), Some(false));
}
