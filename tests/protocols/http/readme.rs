//! The commands that documents show, run as printed: each line of a block of `sh`. What a command prints
//! stands in `# -> ` behind it: `N` is a number, `...` is anything, and the `#` that follows a command on its
//! line is for readers.
//!
//! Only addresses are exchanged. A command of grpcurl is sent as grpcurl sends it, by reflection. A target of
//! make must exist; what it does has tests of its own. `tests/protocols/application.rs` does what is marked
//! `<!-- application -->`.
//!
//! The guides share one default `raftcache dev`, and their blocks of `bash` run too. A block that cannot run has
//! `<!-- not run: REASON -->` on the line above it.

use std::path::{Path, PathBuf};
use std::process::Command;

use raftcache_front::testing::grpc_json::{JsonClient, Reflection};
use raftcache_test_support::commands::grpcurls;
use raftcache_test_support::dev::Dev;
use raftcache_test_support::harness::{FORMS, Member, ProcessCluster, Shape};
use raftcache_test_support::process::until;

/// Documents whose every command is run.
const DOCUMENTS: [&str; 5] = [
    "README.md",
    GETTING_STARTED,
    "docs/guide/migrating.md",
    "docs/reference/cli.md",
    "docs/operate/runbook.md",
];

/// Prefixes of the pages whose commands run against `raftcache dev`.
const GUIDES: [&str; 3] =
    ["docs/guide/", "docs/operate/monitoring.md", "docs/operate/shed-load.md"];
/// This guide kills a node, so it needs the separate processes that [`DOCUMENTS`] get.
const GETTING_STARTED: &str = "docs/guide/getting-started.md";

/// gRPC, HTTP and Redis ports of the nodes, as documents have them.
const PORTS: [[u16; 3]; 3] = [[8080, 8081, 7001], [8082, 8083, 7002], [8084, 8085, 7003]];

/// Marks a block that works through a proxy as well.
const CURL: &str = "<!-- curl -->";
/// Marks a block of another test.
const APPLICATION: &str = "<!-- application -->";

/// A command, and what its document says that it prints.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Shown {
    command: String,
    expected: Option<String>,
}

fn read(document: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(document);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The commands of the blocks of `sh` that `wanted` takes by the line above them.
fn commands(text: &str, wanted: impl Fn(&str) -> bool) -> Vec<Shown> {
    let (mut commands, mut inside, mut above) = (Vec::<Shown>::new(), None, "");
    for line in text.lines() {
        match inside {
            None if line.starts_with("```") => inside = Some(line == "```sh" && wanted(above)),
            Some(_) if line == "```" => inside = None,
            Some(true) => match line.strip_prefix("# -> ") {
                Some(answer) => {
                    let command = commands.last_mut().expect("an answer follows its command");
                    command.expected = Some(answer.to_owned());
                }
                None if line.is_empty() || line.starts_with('#') => {}
                None => commands.push(Shown { command: line.to_owned(), expected: None }),
            },
            _ => {}
        }
        above = line;
    }
    commands
}

/// Whether a block runs, by the line above it. A mark without a reason does not count.
fn runs(above: &str) -> bool {
    let reason = above.strip_prefix("<!-- not run:").and_then(|rest| rest.strip_suffix("-->"));
    above != APPLICATION && reason.is_none_or(|reason| reason.trim().is_empty())
}

fn guide_commands(text: &str) -> Vec<Shown> {
    commands(&text.replace("```bash\n", "```sh\n"), runs)
}

/// `text` with each number that is a port of a document exchanged.
fn at(text: &str, ports: &[(u16, u16)]) -> String {
    let mut out = String::new();
    for part in text.split_inclusive(|c: char| !c.is_ascii_digit()) {
        let digits = part.trim_end_matches(|c: char| !c.is_ascii_digit());
        match ports.iter().find(|(shown, _)| digits == shown.to_string()) {
            Some((_, here)) => out.push_str(&part.replace(digits, &here.to_string())),
            None => out.push_str(part),
        }
    }
    out
}

fn port(addr: &str) -> u16 {
    addr.rsplit(':').next().unwrap().parse().unwrap()
}

/// Where a reader types the commands.
struct Terminal {
    dir: PathBuf,
    /// Ports of the documents, and those of the cluster for them.
    ports: Vec<(u16, u16)>,
    grpc: Vec<String>,
}

impl Terminal {
    fn of_processes(cluster: &ProcessCluster) -> Terminal {
        let of = |node: &Member| [&node.grpc, &node.http, &node.resp].map(|addr| port(addr));
        Terminal {
            dir: cluster.dir.path().to_owned(),
            ports: PORTS.into_iter().flatten().zip(cluster.members.iter().flat_map(of)).collect(),
            grpc: cluster.members.iter().map(|node| node.grpc.clone()).collect(),
        }
    }

    fn of_dev(dev: &Dev, dir: &Path) -> Terminal {
        let shown = (8080..=8085).chain(7001..=7003).chain(7101..=7103);
        let shown = shown.chain(27_001..=27_003).chain(27_101..=27_103);
        let without_peers = dev.ports[..6].iter().chain(&dev.ports[9..]).copied();
        Terminal {
            dir: dir.to_owned(),
            ports: shown.zip(without_peers).collect(),
            grpc: dev.grpc.clone(),
        }
    }
}

/// Does what a reader does; `None` where the program is not installed.
async fn follow(command: &str, terminal: &Terminal) -> Option<String> {
    if let Some(words) = command.strip_prefix("make ") {
        for target in targets(words) {
            assert!(
                read("Makefile").contains(&format!("\n{target}:")),
                "make has no target {target}"
            );
        }
        return Some(String::new());
    }
    let here = at(command, &terminal.ports);
    if command.starts_with("grpcurl ") {
        return Some(grpcurl(&here).await);
    }
    for program in ["redis-cli", "curl", "jq"] {
        let used = command.split('|').any(|stage| stage.split_whitespace().next() == Some(program));
        if used && Command::new(program).arg("--version").output().is_err() {
            raftcache_test_support::skip::missing(program);
            return None;
        }
    }
    // As on a terminal.
    let here = here.replacen("redis-cli ", "redis-cli --no-raw ", 1);
    let printed = shell(here, terminal).await;
    if command.starts_with("kill ") {
        // The guide kills node 1.
        every_shard_is_served(&terminal.grpc[1]).await;
    }
    Some(printed)
}

/// Runs a command and compares its output with the document's.
async fn check(document: &str, shown: &Shown, terminal: &Terminal) {
    let Shown { command, expected } = shown;
    println!("{document}: {command}");
    let Some(text) = follow(command, terminal).await else { return };
    println!("{text}");
    if let Some(expected) = expected {
        assert!(same(expected, &text), "{document}: {command}: {text} is not {expected}");
    } else {
        // redis-cli exits with 0 after an error reply.
        assert!(!text.contains("(error) "), "{document}: {command}: {text}");
    }
}

/// Waits for new leaders: on a busy machine that takes longer than a reader's request waits.
async fn every_shard_is_served(addr: &str) {
    let client = JsonClient::connect(addr, Reflection::V1).await.unwrap();
    until("every shard has a leader", FORMS, async || {
        client.call("cache.CacheService/Size", "{}").await.ok()
    })
    .await;
}

fn targets(words: &str) -> Vec<&str> {
    words.split('#').next().unwrap().split_whitespace().filter(|word| !word.contains('=')).collect()
}

/// Targets that start and stop a cluster do it to this one.
async fn make(words: &str, cluster: &mut ProcessCluster) {
    for target in targets(words) {
        let stopped = |at: &usize| cluster.running[*at].is_none();
        match target {
            "stop-cluster" => (0..cluster.members.len()).for_each(|at| cluster.kill(at)),
            "start-cluster" => {
                let stopped: Vec<usize> = (0..cluster.members.len()).filter(stopped).collect();
                stopped.into_iter().for_each(|at| cluster.launch(at));
                cluster.all_ready().await;
                write_pids(cluster);
            }
            _ => {}
        }
    }
}

/// What `make start-cluster` leaves behind.
fn write_pids(cluster: &ProcessCluster) {
    let run = cluster.dir.path().join("run");
    std::fs::create_dir_all(&run).unwrap();
    for (id, process) in (1..).zip(&cluster.running) {
        let pid = process.as_ref().expect("every node runs").id();
        std::fs::write(run.join(format!("node{id}.pid")), pid.to_string()).unwrap();
    }
}

/// What a command prints where a reader types it: in the repository, with `raftcache` on the path.
async fn shell(command: String, terminal: &Terminal) -> String {
    let binary = Path::new(env!("CARGO_BIN_EXE_raftcache")).parent().unwrap();
    let path = format!("{}:{}", binary.display(), std::env::var("PATH").unwrap());
    let mut shell = Command::new("sh");
    shell.args(["-c", &command]).current_dir(&terminal.dir);
    shell.env("PATH", path).env("RAFTCACHE_ADDR", terminal.grpc.join(","));
    let output = raftcache_base::runtime::task::spawn_blocking(move || shell.output())
        .await
        .unwrap()
        .unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command}: {} {said}", output.status);
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Sends what grpcurl would send, and prints the answer as it does.
async fn grpcurl(command: &str) -> String {
    if let Some(addr) =
        command.strip_prefix("grpcurl -plaintext ").and_then(|c| c.strip_suffix(" list"))
    {
        let client = JsonClient::connect(addr, Reflection::V1).await.unwrap();
        return client.services().await.unwrap().join("\n");
    }
    let (message, addr, method) = grpcurls(command).remove(0);
    let client = JsonClient::connect(&addr, Reflection::V1).await.unwrap();
    let answer = client.call(&method, &message).await;
    let answer = answer.unwrap_or_else(|status| panic!("{command}: {status}"));
    serde_json::to_string_pretty(&answer).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_of_the_documents_work_as_printed() {
    let mut cluster = ProcessCluster::start(Shape::new("wal")).await;
    write_pids(&cluster);
    let terminal = Terminal::of_processes(&cluster);
    for document in DOCUMENTS {
        let text = read(document);
        let all =
            if document == GETTING_STARTED { guide_commands(&text) } else { commands(&text, runs) };
        assert!(!all.is_empty(), "{document} shows no command");
        for shown in all {
            check(document, &shown, &terminal).await;
            if let Some(words) = shown.command.strip_prefix("make ") {
                make(words, &mut cluster).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_of_the_guides_work_as_printed() {
    let dir = tempfile::tempdir().unwrap();
    let dev = Dev::start(dir.path(), "dev", &[]).await;
    let terminal = Terminal::of_dev(&dev, dir.path());
    let pages = raftcache_tidy::pages::documents();
    for prefix in GUIDES {
        let mut count = 0;
        for page in
            pages.iter().filter(|page| page.starts_with(prefix) && page.as_str() != GETTING_STARTED)
        {
            for mut shown in guide_commands(&read(page)) {
                // Otherwise curl exits with 0 after any status.
                if shown.expected.is_none() && shown.command.starts_with("curl ") {
                    shown.command.insert_str("curl ".len(), "--fail ");
                }
                check(page, &shown, &terminal).await;
                count += 1;
            }
        }
        assert!(count > 0, "{prefix} shows no command");
    }
    dev.end("TERM").await;
}

/// Runs the marked commands of every document through the proxy at `addr`; false if there is no curl.
pub async fn run(addr: &str) -> bool {
    if Command::new("curl").arg("--version").output().is_err() {
        raftcache_test_support::skip::missing("curl");
        return false;
    }
    let documents = DOCUMENTS.into_iter().chain(["docs/reference/http.md"]);
    let shown: Vec<Shown> =
        documents.flat_map(|document| commands(&read(document), |above| above == CURL)).collect();
    assert!(shown.len() >= 8, "{shown:?}");
    let ports: Vec<(u16, u16)> = PORTS.iter().map(|shown| (shown[1], port(addr))).collect();
    for Shown { command, expected } in shown {
        let here = at(&command, &ports);
        assert_ne!(here, command, "{command} goes through the proxy");
        let shell = move || Command::new("sh").args(["-c", &here]).output();
        let output = raftcache_base::runtime::task::spawn_blocking(shell).await.unwrap().unwrap();
        let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        println!("{command}\n{text}");
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
        if let Some(expected) = expected {
            assert!(same(&expected, &text), "{command}: {text} is not {expected}");
        }
    }
    true
}

/// Each `N` of what is expected stands for a number, `...` for anything.
fn same(expected: &str, text: &str) -> bool {
    fn matches(expected: &[u8], text: &[u8]) -> bool {
        if let Some(rest) = expected.strip_prefix(b"...") {
            return (0..=text.len()).any(|from| matches(rest, &text[from..]));
        }
        let digits = text.iter().take_while(|c| c.is_ascii_digit() || **c == b'.').count();
        match (expected, text) {
            ([], []) => true,
            ([b'N', rest @ ..], _) if digits > 0 => matches(rest, &text[digits..]),
            ([a, expected @ ..], [b, text @ ..]) => a == b && matches(expected, text),
            _ => false,
        }
    }
    matches(expected.as_bytes(), text.as_bytes())
}

#[test]
fn what_is_expected_has_numbers_and_a_rest() {
    assert!(same("{\"v\":N}", "{\"v\":12.5}") && same("a...", "abc") && same("abc", "abc"));
    assert!(same("a...c, N", "a, b, c, 7") && same("...", "") && same("NONE", "NONE"));
    assert!(!same("{\"v\":N}", "{\"v\":x}") && !same("abc", "abd") && !same("ab", "abc"));
    assert!(!same("a...c", "a, b") && !same("abc", "ab"));
}

#[test]
fn commands_are_taken_from_blocks_of_sh() {
    let text = "```sh\na # why\n# -> 1\n\n# a remark\nb\n```\n```console\n$ c\n```\n<!-- curl -->\n```sh\nd\n```";
    let names = |wanted: fn(&str) -> bool| -> Vec<String> {
        commands(text, wanted).into_iter().map(|shown| shown.command).collect()
    };
    assert_eq!(names(|_| true), ["a # why", "b", "d"]);
    assert_eq!(names(|above| above == CURL), ["d"]);
    assert_eq!(commands(text, |_| true)[0].expected.as_deref(), Some("1"));
    let ports = [(8080, 18081), (7001, 20000)];
    assert_eq!(at("-p 7001 a:8080/x 18080 8080", &ports), "-p 20000 a:18081/x 18080 18081");
}

#[test]
fn a_block_of_a_guide_runs_unless_its_mark_gives_a_reason() {
    for (above, count) in [("", 1), ("<!-- not run: -->", 1), ("<!-- not run: endless -->", 0)] {
        for language in ["sh", "bash"] {
            let text = format!("{above}\n```{language}\na\n```");
            assert_eq!(guide_commands(&text).len(), count, "{text}");
        }
    }
}
