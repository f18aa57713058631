//! The order of the crates, their features and their profiles.

use crate::pages::read;
use crate::source::packages;
use crate::{none, repository};

/// Each crate after those that it builds on. It may depend on these, and on whatever they may depend on.
const ORDER: &[(&str, &[&str])] = &[
    ("common", &[]),
    ("json", &[]),
    ("core", &["common", "json"]),
    ("client", &["common"]),
    ("script", &["core"]),
    ("loadgen", &["client"]),
    ("jepsen", &["client"]),
    ("base", &["core", "client"]),
    ("storage", &["base"]),
    ("admin-model", &["base"]),
    ("raft", &["storage", "script"]),
    ("service", &["raft", "admin-model"]),
    ("front", &["service"]),
    ("controller", &["service"]),
    ("node", &["front", "controller"]),
    ("cli", &["storage", "admin-model", "loadgen"]),
    ("simulation", &["node", "jepsen"]),
    // The last two only for the tests of processes, and the benchmarks.
    ("raftcache", &["node", "cli", "jepsen", "test-support"]),
];

/// Crates that the core crate must not depend on, directly or not.
const NOT_BELOW_CORE: [&str; 5] = ["tokio", "tonic", "prometheus", "openraft", "raftcache-client"];

const USERS_OF_OPENRAFT: &[&str] = &["raft"];

struct Manifest {
    name: String,
    /// Those of tests and build scripts too.
    dependencies: Vec<String>,
}

impl Manifest {
    fn parse(text: &str) -> Self {
        let mut manifest = Manifest { name: String::new(), dependencies: Vec::new() };
        let mut section = "";
        for line in text.lines().filter(|line| !line.starts_with('#')) {
            if let Some(header) = line.strip_prefix('[') {
                section = header.trim_end_matches(']');
                let table = section.split_once("dependencies.");
                manifest.dependencies.extend(table.map(|(_, name)| name.to_owned()));
            } else if let Some((key, value)) = line.split_once(" = ") {
                if (section, key) == ("package", "name") {
                    manifest.name = value.trim_matches('"').to_owned();
                } else if section.ends_with("dependencies") && !section.starts_with("workspace") {
                    manifest.dependencies.extend(key.split('.').next().map(str::to_owned));
                }
            }
        }
        manifest
    }
}

fn manifests() -> impl Iterator<Item = Manifest> {
    let paths =
        packages().into_iter().chain(["tests/simulation".into()]).map(|dir| dir.join("Cargo.toml"));
    paths.map(|path| Manifest::parse(&read(&path.to_string_lossy())))
}

fn short(name: &str) -> &str {
    name.trim_start_matches("raftcache-")
}

fn may_use(user: &str, used: &str) -> bool {
    let mut below = ORDER.iter().filter(|(name, _)| *name == user).flat_map(|(_, below)| *below);
    user == used || below.any(|lower| may_use(lower, used))
}

#[test]
fn the_reader_understands_a_manifest() {
    let manifest = Manifest::parse(
        "[workspace.dependencies]\nw = \"1\"\n[package]\nname = \"p\"\n[dependencies]\n# x = 1\n\
         a.workspace = true\n[dev-dependencies]\nb = { path = \"b\" }\n[dependencies.c]\npath = \"c\"",
    );
    assert_eq!(manifest.name, "p");
    assert_eq!(manifest.dependencies, ["a", "b", "c"]);
    assert!(may_use("front", "base"));
    assert!(!may_use("front", "controller") && !may_use("node", "test-support"));
}

#[test]
fn dependencies_point_down() {
    let mut findings = Vec::new();
    for Manifest { name, dependencies } in manifests() {
        if !ORDER.iter().any(|(listed, _)| *listed == short(&name)) {
            findings.push(format!("{name} has no place in the order"));
        }
        for used in dependencies.iter().filter(|used| used.starts_with("raftcache")) {
            if short(used) != "tidy" && !may_use(short(&name), short(used)) {
                findings.push(format!("{name} must not depend on {used}"));
            }
        }
    }
    none(findings, "a crate and its tests depend on lower crates only");
}

#[test]
fn openraft_stays_in_the_crates_that_run_groups() {
    let users = manifests()
        .filter(|manifest| manifest.dependencies.iter().any(|used| used.starts_with("openraft")))
        .map(|manifest| manifest.name)
        .filter(|name| !USERS_OF_OPENRAFT.contains(&short(name)));
    none(users.collect(), "other crates reach openraft through raftcache-raft");
}

#[test]
fn the_simulation_keeps_the_assertions_of_every_crate() {
    let root = read("Cargo.toml");
    let (_, rest) = root.split_once("[profile.simulation.package]\n").expect("the profile");
    let rows: Vec<&str> = rest.lines().take_while(|line| !line.starts_with('[')).collect();
    let missing = manifests()
        .map(|manifest| manifest.name + " = { debug-assertions = true, overflow-checks = true }")
        .filter(|row| !rows.contains(&row.as_str()));
    none(missing.collect(), "[profile.simulation.package] lacks");
}

/// Each crate that `cargo tree` lists for these arguments, as `name version [features]`.
fn dependencies(arguments: &[&str]) -> Vec<String> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output = std::process::Command::new(cargo)
        .args(["tree", "--locked", "--prefix", "none", "--format", "{p} [{f}]"])
        .args(arguments)
        .current_dir(repository())
        .output()
        .expect("cargo starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let lines = String::from_utf8(output.stdout).expect("cargo prints UTF-8");
    let packages = lines.lines().filter(|line| !line.is_empty());
    packages.map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn no_runtime_stands_below_the_core() {
    let mut crates = dependencies(&["--package", "raftcache-core", "--edges", "all"]);
    assert!(crates.iter().any(|line| line.starts_with("bytes ")), "{crates:?}");
    crates.retain(|line| NOT_BELOW_CORE.iter().any(|name| line.starts_with(&format!("{name} "))));
    none(crates, "the core crate builds without the server's libraries");
}

#[test]
fn only_tests_turn_the_test_hooks_on() {
    let hooked = |edges: &str| {
        let mut crates = dependencies(&["--workspace", "--edges", edges]);
        crates.retain(|line| {
            line.starts_with("raftcache")
                && line.split(['[', ',', ']']).any(|feature| feature == "testing")
        });
        crates
    };
    assert!(!hooked("normal,build,dev").is_empty(), "the feature is not seen where it is on");
    none(hooked("normal,build"), "`cargo build --workspace` leaves the feature `testing` off");
}

/// Otherwise `cargo test` after `make test` would compile libraries a second time.
#[test]
fn the_server_alone_has_the_features_of_the_workspace() {
    let all = dependencies(&["--workspace"]);
    let mut alone = dependencies(&["--package", "raftcache"]);
    alone.retain(|line| !all.contains(line));
    none(alone, "another member turns on more features of these crates");
}

/// Otherwise `make check` would compile libraries a second time.
#[test]
fn the_features_package_selects_those_of_the_workspace() {
    let selected = dependencies(&["--package", "raftcache-features"]);
    let mut missing = dependencies(&["--workspace"]);
    // Nothing can depend on a package without a library.
    missing.retain(|line| !selected.contains(line) && !line.starts_with("raftcache-simulation "));
    none(missing, "tests/features/Cargo.toml lists the dependencies of all tests");
}
