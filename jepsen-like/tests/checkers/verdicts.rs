//! Stored histories, each with its verdict: what can have happened, what cannot, and what nobody can tell. The
//! first line of a file says what it shows.

#![allow(clippy::unwrap_used, reason = "helpers of tests may panic as tests do")]

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use raftcache_jepsen::check::{Verdict, overall};
use raftcache_jepsen::report;
use raftcache_jepsen::run::judge;
use raftcache_jepsen::workloads::Kind;

fn histories() -> Vec<PathBuf> {
    let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/histories");
    let mut all: Vec<PathBuf> =
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    all.sort();
    all
}

/// For the one that no time is enough for.
const HOPELESS: &str = "register-too-many";

#[test]
fn every_history_gets_its_verdict() {
    let mut seen = BTreeSet::new();
    for path in histories() {
        let name = path.file_stem().unwrap().to_str().unwrap();
        let limit = Duration::from_millis(if name == HOPELESS { 300 } else { 600_000 });
        let (history, judgements) = judge(&path, limit).unwrap();
        assert_eq!(history.run["verdict"], overall(&judgements), "{name}: {judgements:#?}");
        for judgement in &judgements {
            seen.insert((judgement.workload, judgement.verdict.word()));
            if let Verdict::Invalid(violation) = &judgement.verdict {
                assert_eq!(history.run["shows"], violation.shown.len(), "{name}: {violation:#?}");
            }
        }
        let title = format!("<title>raftcache-jepsen: {}</title>", overall(&judgements));
        assert!(report::page(&history, &judgements).contains(&title), "{name}");
    }
    for kind in Kind::ALL {
        for word in ["valid", "invalid"] {
            assert!(seen.contains(&(kind, word)), "no {word} history of {kind}");
        }
    }
}

#[test]
fn the_program_says_it_by_its_exit_code() {
    let check = |name: &str| {
        let path = format!("{}/tests/histories/{name}.jsonl", env!("CARGO_MANIFEST_DIR"));
        let mut command = Command::new(env!("CARGO_BIN_EXE_raftcache-jepsen"));
        let limit = if name == HOPELESS { "300ms" } else { "10m" };
        let done = command.args(["check", "--limit", limit, &path]).output().unwrap();
        (done.status.code(), String::from_utf8(done.stdout).unwrap())
    };
    let (code, said) = check("register-good");
    assert_eq!((code, said.ends_with("\nvalid\n")), (Some(0), true), "{said}");
    let (code, said) = check("register-stale-read");
    assert_eq!(code, Some(1));
    assert!(said.contains("\n  3 operations show it:\n") && said.contains("-> 1"), "{said}");
    assert_eq!(check(HOPELESS).0, Some(3), "who gives up never says valid");
    assert_eq!(check("no-such-file").0, Some(3));
}

#[test]
fn flags_that_do_not_go_together_are_wrong_arguments() {
    for (flags, why) in [
        ("--nemesis nodes,kill", "nodes goes alone"),
        ("--addr a:1 --nemesis kill", "give --compose-project"),
        ("--compose-project p --nemesis clock", "clock goes only without"),
        ("--nemesis kill,shards --at-once 2", "2 faults need as many nemeses"),
        ("--workload capacity,set", "capacity goes alone"),
        ("--workload capacity --addr a:1", "capacity fills a cluster"),
        ("--workload capacity --compose-project p", "capacity fills a cluster"),
        ("--workload capacity --shards 4", "capacity needs 6 shards"),
        ("--workload capacity --nodes 5", "capacity needs 6 shards"),
        ("--workload capacity --nemesis nodes", "capacity needs 6 shards"),
        ("--nodes 1 --at-once 2", "2 faults need as many --nodes"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_raftcache-jepsen"));
        let done =
            command.args(["run", "--binary", "none"]).args(flags.split(' ')).output().unwrap();
        let said = String::from_utf8(done.stderr).unwrap();
        assert!(done.status.code() == Some(2) && said.contains(why), "{flags}: {said}");
    }
}
