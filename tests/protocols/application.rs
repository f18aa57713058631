//! The application of `docs/guide/getting-started.md`, made by its commands outside the workspace: it takes nothing of
//! the server, and prints what the page says.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use raftcache_test_support::ports::free_ports;
use raftcache_test_support::process::{Process, until};

/// What only a server needs.
const OF_THE_SERVER: [&str; 6] =
    ["raftcache", "raftcache-loadgen", "openraft", "raft-engine", "sled", "mlua"];

/// The first block of that language behind a mark.
fn block<'a>(text: &'a str, mark: &str, language: &str) -> &'a str {
    let (_, rest) = text.split_once(mark).expect("the mark is there");
    let (_, rest) = rest.split_once(&format!("```{language}\n")).expect("it begins");
    rest.split_once("```\n").expect("it ends").0
}

/// Runs lines of a shell; what they print.
fn shell(dir: &Path, lines: &str) -> String {
    // Kept, so that only the first run builds the crates of others.
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("application");
    let mut shell = Command::new("sh");
    // From a directory by its name, so that `cd ..` leads out of a link.
    let lines = format!("set -e\ncd '{}'\n{lines}", dir.display());
    shell.args(["-c", &lines]).env("CARGO_NET_OFFLINE", "true").env("CARGO_TARGET_DIR", target);
    let output = shell.output().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{lines}: {said}");
    String::from_utf8(output.stdout).unwrap()
}

/// A cluster of one node, and its gRPC address.
async fn node(dir: &Path) -> (Process, String) {
    let ports = free_ports(5, 1).into_iter().map(|port| port.to_string()).collect::<Vec<_>>();
    let [grpc, http, resp, cluster, peer] = &ports[..] else { unreachable!("five ports") };
    let args = ["dev", "--nodes", "1", "--grpc-port", grpc, "--http-port", http];
    let node = Process::start(
        "dev",
        dir,
        &[&args, &["--resp-port", resp, "--resp-cluster-port", cluster, "--peer-port", peer][..]]
            .concat(),
    );
    until("the node is ready", Duration::from_secs(60), async || {
        node.out().contains("/metrics").then_some(())
    })
    .await;
    (node, format!("127.0.0.1:{grpc}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_application_takes_the_client_alone_and_does_what_its_page_says() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |path: &str| std::fs::read_to_string(root.join(path)).unwrap();
    let page = read("docs/guide/getting-started.md");
    let client = read("client/README.md");
    let program = block(&client, "", "rust");

    let around = tempfile::tempdir().unwrap();
    let repository = around.path().join("raftcache");
    std::os::unix::fs::symlink(root, &repository).unwrap();
    shell(&repository, block(&page, "<!-- application -->", "sh"));
    let application = around.path().join("application");
    // The same versions, which are on this machine already.
    std::fs::copy(root.join("Cargo.lock"), application.join("Cargo.lock")).unwrap();

    // What the client's own page says to write, in the place of what the commands wrote.
    let manifest = application.join("Cargo.toml");
    let added = std::fs::read_to_string(&manifest).unwrap();
    let written = block(&client, "", "toml").replace("raftcache/client", "../raftcache/client");
    let package = added.split("[dependencies]").next().unwrap();
    std::fs::write(&manifest, format!("{package}{written}")).unwrap();
    shell(&application, "cargo build");
    std::fs::write(&manifest, added).unwrap();

    let (_node, addr) = node(around.path()).await;
    let program = program.replace("127.0.0.1:8080", &addr).replace("127.0.0.1:8082", &addr);
    std::fs::write(application.join("src/main.rs"), program).unwrap();
    let printed = shell(&application, "cargo run");
    let lines: Vec<&str> = printed.lines().collect();
    assert!(lines.len() == 2 && lines[0].starts_with("Text(\"hello\"), version "), "{printed}");
    assert!(lines[1].starts_with("version "), "{printed}");

    let tree = shell(&application, "cargo tree --edges normal,build --prefix none");
    let mut names: Vec<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    names.sort_unstable();
    names.dedup();
    assert!(names.contains(&"raftcache-client") && names.contains(&"tonic"), "{names:?}");
    for name in OF_THE_SERVER {
        assert!(!names.contains(&name), "{name} comes with the client:\n{tree}");
    }
}
