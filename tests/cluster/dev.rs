//! `raftcache dev` as a newcomer meets it: its output, the printed commands, the largest value, the shutdown.
//! Also `raftcache cert create`, on which `dev --tls` builds.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use raftcache_core::types::limits::FLAT_VALUE_BYTES_MAX;
use raftcache_front::testing::grpc_json::Reflection;
use raftcache_test_support::client::{client, get, set, value};
use raftcache_test_support::commands::{grpcurls, readme, run};
use raftcache_test_support::dev::Dev;
use raftcache_test_support::http_calls::http_get;
use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::until;

use crate::half_a_turn;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_printed_commands_work_at_every_node_and_a_signal_ends_it() {
    let _turn = half_a_turn().await;
    let dir = tempfile::tempdir().unwrap();
    let dev = Dev::start(dir.path(), "dev", &[]).await;
    shows_only_ports_progress_and_examples(&dev);
    for reflection in [Reflection::V1, Reflection::V1Alpha] {
        printed(&dev, reflection).await;
        readme(&raftcache_tidy::pages::read("README.md"), &dev.grpc, reflection).await;
        every_node(&dev, reflection).await;
    }
    large_value(&dev).await;
    let log = dev.end("TERM").await;
    assert!(!log.contains("\"INFO\""), "{log}");
    // A filter of the user replaces the quiet default.
    let verbose = ["--log-filter", "info,openraft=error"];
    let log = Dev::start(dir.path(), "again", &verbose).await.end("INT").await;
    assert!(log.contains("\"INFO\""), "{log}");
    for node in 1..=3 {
        assert!(log.contains(&format!("{{\"node\":{node},")), "{log}");
    }
    // Nothing that its user would have to look up.
    assert!(!log.contains("\"WARN\"") && !log.contains("\"ERROR\""), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_keeps_its_keys_after_ctrl_c() {
    let _turn = half_a_turn().await;
    let dir = tempfile::tempdir().unwrap();
    let (data, ports) = (dir.path().join("data"), free_ports(21, 1));
    for (run, flag, kept) in [
        ("first", None, None),
        ("second", None, Some("first")),
        ("discarding", Some("--discard-logs"), None),
        ("third", None, None),
        ("fourth", None, Some("third")),
    ] {
        let flags = Vec::from_iter(["--data-dir", data.to_str().unwrap()].into_iter().chain(flag));
        let mut dev = Dev::on_ports(dir.path(), run, &flags, ports.clone()).await;
        for i in 0..24 {
            let (key, mut node) = (format!("key:{i}"), client(&dev.grpc[i % 3]));
            let found = value(node.get(get(&key)).await.unwrap().into_inner());
            assert_eq!(found.as_deref(), kept.map(str::as_bytes), "{key} in the {run} run");
            node.set(set(&key, run)).await.unwrap();
        }
        dev.process.signal("INT");
        assert!(dev.process.exit(Duration::from_secs(30)).await.success());
    }
}

/// Runs a line in a shell that finds the binary under test. Returns the exit code and all output.
fn shell(dir: &Path, line: &str) -> (i32, String) {
    let binaries = Path::new(env!("CARGO_BIN_EXE_raftcache")).parent().unwrap();
    let path = format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("sh");
    command.args(["-c", line]).current_dir(dir).env_clear().env("PATH", path);
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

#[track_caller]
fn assert_shell(dir: &Path, line: &str, code: i32, text: &str) {
    let ended = shell(dir, line);
    assert!(ended.0 == code && ended.1.contains(text), "{line}: {ended:?}");
}

fn is_installed(program: &str) -> bool {
    let found = shell(Path::new("/"), &format!("command -v {program}")).0 == 0;
    if !found {
        raftcache_test_support::skip::missing(program);
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_tls_the_printed_commands_work_in_a_shell_also_after_a_restart() {
    let _turn = half_a_turn().await;
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("it's $my data");
    // With one shard, a successful write shows that the status is healthy.
    let flags = ["--tls", "--shards=1", "--data-dir", data.to_str().unwrap()];
    let expected = [
        ("grpcurl", "\"applied\": true"),
        ("grpcurl", "hello"),
        ("raftcache", ""),
        ("raftcache", "hello"),
        ("redis-cli", "OK"),
        ("raftcache", "READY"),
        ("curl", "cache_"),
    ];
    let mut dev = Dev::start(dir.path(), "dev", &flags).await;
    shows_only_ports_progress_and_examples(&dev);
    let out = dev.process.out();
    let lines = Vec::from_iter(out.lines().filter(|line| line.starts_with("  ")));
    assert_eq!(lines.len(), expected.len(), "{out}");
    for (line, (program, text)) in lines.iter().zip(expected) {
        if is_installed(program) {
            assert_shell(dir.path(), line, 0, text);
        }
    }
    let stranger = format!("raftcache get --cacert tls/ca.crt --addr {} greeting", dev.grpc[0]);
    let (code, refusal) = shell(&data, &stranger);
    assert!(code > 1 && refusal.contains("password"), "{refusal}");
    let secrets = shell(&data, "cat tls/*");
    for name in ["ca.key", "node.key", "password"] {
        let path = data.join("tls").join(name);
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{name}");
        let secret = std::fs::read_to_string(path).unwrap();
        assert!(!out.contains(secret.trim()) && !dev.process.err().contains(secret.trim()));
    }
    dev.process.signal("TERM");
    assert!(dev.process.exit(Duration::from_secs(30)).await.success());

    let again = Dev::on_ports(dir.path(), "again", &flags, dev.ports.clone()).await;
    assert_shell(dir.path(), lines[3], 0, "hello");
    assert_eq!(shell(&data, "cat tls/*"), secrets);
    drop(again);
}

#[test]
fn certificates_pass_a_strict_verifier_and_only_those_of_nodes_are_marked() {
    if !is_installed("openssl") {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let expect = |line: &str, code, text| assert_shell(dir.path(), line, code, text);
    let create = "raftcache cert create --dir";
    expect(&format!("{create} a --node n1,n2 --host '*.cache.test,10.0.0.1'"), 0, "a/n2.crt");
    expect(&format!("{create} b --days 2"), 0, "b/node.crt");
    // As during a rotation: the key belongs to the second CA of the file.
    expect("cat b/ca.crt a/ca.crt > both && cp both a/ca.crt", 0, "");
    expect(&format!("{create} a --client app --days 36500 && test ! -e a/node.crt"), 0, "user app");
    for (flags, code, text) in [
        ("-purpose sslserver -verify_hostname n1 -verify_ip 10.0.0.1 a/n1.crt", 0, "OK"),
        ("-purpose sslserver -verify_hostname x.cache.test -verify_ip ::1 a/n2.crt", 0, "OK"),
        ("-purpose sslclient -verify_hostname node.raftcache.internal b/node.crt", 0, "OK"),
        ("-purpose sslclient a/client-app.crt", 0, "OK"),
        ("-purpose sslserver a/client-app.crt", 2, "purpose"),
        ("-verify_hostname node.raftcache.internal a/client-app.crt", 2, "mismatch"),
    ] {
        expect(&format!("openssl verify -x509_strict -CAfile both {flags}"), code, text);
    }
    for (file, days, code) in [("b/node", 1, 0), ("b/node", 3, 1), ("a/client-app", 3651, 1)] {
        expect(&format!("openssl x509 -in {file}.crt -checkend {}", days * 86_400), code, "expire");
    }
    let issuer = |file| shell(dir.path(), &format!("openssl x509 -noout -issuer -in {file}"));
    assert_ne!(issuer("a/n1.crt"), issuer("b/node.crt"));
}

#[test]
fn a_refused_cert_create_changes_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let prepare = "raftcache cert create --dir a --client app && mkdir keyless mixed leaf \
        && cp a/ca.crt keyless && cp a/ca.crt mixed && cp a/node.key mixed/ca.key \
        && cp a/node.crt leaf/ca.crt && cp a/node.key leaf/ca.key";
    assert_shell(dir.path(), prepare, 0, "");
    let before = shell(dir.path(), "grep -r '' .");
    for (args, why) in [
        ("a", "a/node.key exists"),
        ("a --node new --client app", "a/client-app.key exists"),
        ("a --node ../up", "letters, digits"),
        (&format!("a --client {}", "x".repeat(65)), "1 to 64"),
        ("a --node CA", "files of the CA"),
        ("a --host cache:7001", "without a port"),
        ("a --days 0", "1..=36500"),
        ("keyless", "cannot read ca.key"),
        ("mixed", "does not match"),
        ("leaf", "not the certificate of a CA"),
    ] {
        assert_shell(dir.path(), &format!("raftcache cert create --dir {args}"), 2, why);
    }
    assert_eq!(shell(dir.path(), "grep -r '' ."), before);
}

/// Runs each line with the functions of `company_cas.sh`, in a directory of its own. Reports all that fail.
fn assert_with_cas(cases: &[(&str, i32, &str)]) {
    let failure = |(line, code, text): &(&str, i32, &str)| {
        let dir = tempfile::tempdir().unwrap();
        let ended = shell(dir.path(), &format!("{}\n{line}", include_str!("company_cas.sh")));
        let wrote = ["a/node.key", "a/cluster"].iter().any(|it| dir.path().join(it).exists());
        let is_right = ended.0 == *code && ended.1.contains(text) && wrote == (*code == 0);
        (!is_right).then(|| format!("{line}: {ended:?}"))
    };
    let failures = Vec::from_iter(cases.iter().filter_map(failure));
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn the_ca_of_a_company_gives_certificates_that_verify() {
    if !is_installed("openssl") {
        return;
    }
    let constrained = "ca a /CN=a -addext 'nameConstraints=permitted;DNS:example.com,permitted;DNS:internal' && issue a";
    assert_with_cas(&[
        ("ca a /DC=com/DC=example/OU=a/OU=b/CN=a && issue a", 0, "OK"),
        ("ca a /O=a+OU=b/CN=a && issue a", 0, "OK"),
        // TeletexString, BMPString and NumericString.
        ("ca a /L=Zürich/O=Пример/INN=123456789012 && issue a", 0, "OK"),
        (
            "mkdir a && openssl genrsa -traditional -out a/ca.key 2048 && ca a /CN=a && issue a",
            0,
            "OK",
        ),
        (
            "mkdir a && openssl ecparam -genkey -name secp384r1 -out a/ca.key && ca a /CN=a && issue a",
            0,
            "OK",
        ),
        (
            "mkdir a && openssl genpkey -algorithm ed25519 -out a/ca.key && ca a /CN=a && issue a",
            0,
            "OK",
        ),
        // The strict mode refuses such a CA itself.
        (
            "ca a /CN=a -addext subjectKeyIdentifier=none -addext authorityKeyIdentifier=none && STRICT=-verbose issue a",
            0,
            "OK",
        ),
        ("ca root /CN=root && below root b && below b a && issue a", 0, "OK"),
        // The nodes trust only the CA that signs.
        (
            "ca root /CN=root && below root a && issue a && cmp a/own.crt a/cluster/nodes/*/ca.crt",
            0,
            "OK",
        ),
        (
            "ca root /CN=root -days 10 && below root a && issue a && ! openssl x509 -in a/node.crt -checkend 950400",
            0,
            "expire with their CA",
        ),
        (constrained, 0, "the CA forbids localhost,"),
    ]);
}

#[test]
fn a_ca_whose_certificates_would_not_verify_is_refused() {
    if !is_installed("openssl") {
        return;
    }
    let outside =
        "ca root /CN=root -addext 'nameConstraints=permitted;DNS:example.org' && below root a";
    let forged = "ca root /CN=root -addext subjectKeyIdentifier=01 && ca twin /CN=root -addext subjectKeyIdentifier=01 \
        && below twin a && cat root/ca.crt a/own.crt > a/ca.crt && issue a";
    let dated = |from, to| {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_before = rcgen::date_time_ymd(from, 1, 1);
        params.not_after = rcgen::date_time_ymd(to, 1, 1);
        let key = rcgen::KeyPair::generate().unwrap();
        let (root, key) = (params.self_signed(&key).unwrap().pem(), key.serialize_pem());
        format!(
            "mkdir root && cd root && echo '{root}' | tee ca.crt own.crt > root.crt && echo '{key}' > ca.key && cd .. && below root a && issue a"
        )
    };
    assert_with_cas(&[
        (
            "ca root /CN=root && below root a && cp a/own.crt a/ca.crt && issue a",
            2,
            "ca.crt lacks \"CN=root\"",
        ),
        (&format!("{outside} && issue a"), 2, "forbid a.example.com, node.raftcache.internal"),
        (
            &format!("{outside} && raftcache init --ca a --dir a/cluster a.example.org"),
            2,
            "forbid node.raftcache.internal",
        ),
        ("ca a /CN=a -addext keyUsage=digitalSignature && issue a", 2, "keyCertSign"),
        ("ca a /CN=a -addext extendedKeyUsage=serverAuth && issue a", 2, "clientAuth"),
        ("ca a /CN=a -addext extendedKeyUsage=clientAuth && issue a", 2, "serverAuth"),
        (
            "ca a /CN=a -addext 1.2.3.4=critical,ASN1:NULL && issue a",
            2,
            "critical extension 1.2.3.4",
        ),
        (
            "ca root /CN=root -addext basicConstraints=CA:true,pathlen:0 && below root a && issue a",
            2,
            "allows 0 CAs",
        ),
        (forged, 2, "would not verify"),
        (&dated(2001, 2002), 2, "expired on 2002-01-01"),
        (&dated(2200, 2201), 2, "not valid before"),
    ]);
}

fn shows_only_ports_progress_and_examples(dev: &Dev) {
    let out = dev.process.out();
    let (head, examples) = out.split_once("\n\n").unwrap();
    let lines: Vec<&str> = head.lines().collect();
    for (node, (grpc, http)) in dev.grpc.iter().zip(&dev.http).enumerate() {
        let ports = format!("node {}: gRPC {grpc}  HTTP {http}  Redis ", node + 1);
        assert!(lines[node].starts_with(&ports), "{out}");
    }
    let [console, data, progress @ .., ready] = &lines[3..] else { panic!("{out}") };
    assert!(console.starts_with("console: http") && console.ends_with("/console"), "{out}");
    assert!(data.starts_with("data in ") && ready.starts_with("cluster ready after "), "{out}");
    assert!(
        progress.len() <= 1 && progress.iter().all(|line| line.starts_with("forming")),
        "{out}"
    );
    // A heading, then indented commands.
    let unindented = examples.lines().filter(|line| !line.is_empty() && !line.starts_with("  "));
    assert_eq!(unindented.count(), 1, "{out}");
}

/// The commands that dev prints.
async fn printed(dev: &Dev, reflection: Reflection) {
    let answers = run(grpcurls(&dev.process.out()), reflection, str::to_owned).await;
    let names: Vec<&str> = answers.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["Set", "Get"]);
    assert_eq!(answers[0].1["applied"], true);
    assert_eq!(answers[1].1["value"], "hello", "{}", answers[1].1);
}

/// Set at one node, Get at the next, for keys of all shards; and a time to live that runs down.
async fn every_node(dev: &Dev, reflection: Reflection) {
    let john = r#"{"key": "user:123", "value": "{\"name\":\"John\"}", "ttl": {"seconds": 3600}}"#;
    dev.json(2, reflection).await.call("cache.CacheService/Set", john).await.unwrap();
    for node in 0..3 {
        let client = dev.json(node, reflection).await;
        until("the time to live runs down", Duration::from_secs(5), async || {
            let get =
                client.call("cache.CacheService/Get", r#"{"key": "user:123"}"#).await.unwrap();
            assert_eq!(get["value"], r#"{"name":"John"}"#);
            let seconds: u64 = get["ttl"]["seconds"].as_str().unwrap().parse().unwrap();
            assert!((3_590..=3_600).contains(&seconds), "{get}");
            (seconds < 3_600).then_some(())
        })
        .await;
    }
    let mut clients = Vec::new();
    for node in 0..3 {
        clients.push(dev.json(node, reflection).await);
    }
    for i in 0..24 {
        let (here, there) = (&clients[i % 3], &clients[(i + 1) % 3]);
        let set = format!(r#"{{"key": "many:{i}", "value": "{reflection:?} {i}"}}"#);
        here.call("cache.CacheService/Set", &set).await.unwrap();
        let get = format!(r#"{{"key": "many:{i}"}}"#);
        let get = there.call("cache.CacheService/Get", &get).await.unwrap();
        assert_eq!(get["value"], format!("{reflection:?} {i}"), "set at {}", i % 3);
    }
}

/// A value of several pages comes back byte for byte from every node.
async fn large_value(dev: &Dev) {
    let bytes: Vec<u8> = (0..=FLAT_VALUE_BYTES_MAX).map(|i| (i * 7 + i / 256) as u8).collect();
    for node in 0..3 {
        let key = format!("large:{node}");
        client(&dev.grpc[node]).set(set(&key, bytes.clone())).await.unwrap();
        let reply = client(&dev.grpc[(node + 1) % 3]).get(get(&key)).await.unwrap();
        assert!(value(reply.into_inner()).is_some_and(|back| back == bytes), "{key} changed");
    }
    let (code, _) = http_get(&dev.http[0], "/ready", Duration::from_secs(5)).await.unwrap();
    assert_eq!(code, 200);
}
