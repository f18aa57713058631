//! What a release offered keeps working. `list.txt` has a line `ITEM` or `ITEM = TYPE` for each item; the modules
//! collect the same lines from the product.

mod client;
mod command_line;
mod node;
mod openapi;
mod settings;

use std::collections::BTreeSet;

use raftcache_tidy::repository;

const LIST: &str = "tests/protocols/offered/list.txt";
const ADD: &str = "OFFERED=add cargo test --test protocols offered::";

type Lines = BTreeSet<String>;

fn item_and_type(line: &str) -> (&str, &str) {
    line.split_once(" = ").unwrap_or((line, ""))
}

/// The line for the inputs that `item` cannot do without. Later versions may require fewer.
fn requires(item: &str, names: impl IntoIterator<Item = String>) -> String {
    let names: Vec<String> = names.into_iter().collect::<Lines>().into_iter().collect();
    format!("{item} requires = [{}]", names.join(" "))
}

/// Whether the offered line serves every user of the stored one.
fn covers(offered: &str, stored: &str) -> bool {
    let ((item, new), (stored_item, old)) = (item_and_type(offered), item_and_type(stored));
    if item != stored_item {
        return false;
    }
    if item.ends_with(" requires") {
        let names = |list: &str| -> Lines {
            list.trim_matches(['[', ']']).split_whitespace().map(str::to_owned).collect()
        };
        return names(new).is_subset(&names(old));
    }
    let arity = |text: &str| text.strip_prefix("arity ")?.parse::<i64>().ok();
    match (arity(new), arity(old)) {
        // A negative arity is a minimum.
        (Some(new @ ..0), Some(old)) => -new <= old.abs(),
        _ => new == old,
    }
}

/// A finding for each stored line that is no longer served.
fn broken(stored: &Lines, offered: &Lines) -> Vec<String> {
    let lost = stored.difference(offered).filter(|old| !offered.iter().any(|new| covers(new, old)));
    lost.map(|old| {
        let item = item_and_type(old).0;
        match offered.difference(stored).find(|new| item_and_type(new).0 == item) {
            Some(new) => format!("changed: {old}\n    now: {new}"),
            None => format!("   gone: {old}"),
        }
    })
    .collect()
}

/// The stored lines and the new ones. A changed item is not new: its line would stay after the change is undone.
fn extended(stored: &Lines, offered: &Lines) -> Lines {
    let lost: Vec<&String> = stored.difference(offered).collect();
    let is_changed = |new: &str| {
        lost.iter().any(|old| item_and_type(old).0 == item_and_type(new).0 && !covers(new, old))
    };
    stored.iter().chain(offered.iter().filter(|new| !is_changed(new))).cloned().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_listed_item_is_offered_and_every_offered_item_is_listed() {
    let adds = std::env::var_os("OFFERED").inspect(|it| assert_eq!(it, "add", "OFFERED")).is_some();
    let path = repository().join(LIST);
    let text = std::fs::read_to_string(&path).expect(LIST);
    let mut stored: Lines = text.lines().map(str::to_owned).collect();

    let mut offered = node::items().await;
    offered.extend(command_line::items());
    offered.extend(settings::items());
    offered.extend(openapi::items());
    offered.extend(client::items());
    if cfg!(not(target_os = "linux")) {
        offered.extend(stored.iter().filter(|line| line.starts_with("metric process_")).cloned());
    }

    if adds {
        stored = extended(&stored, &offered);
        let text: String = stored.iter().flat_map(|line| [line, "\n"]).collect();
        std::fs::write(&path, text).expect(LIST);
    }
    let broken = broken(&stored, &offered).join("\n");
    assert!(broken.is_empty(), "users rely on these items of {LIST}; keep them:\n{broken}");
    let new: Vec<&str> = offered.difference(&stored).map(String::as_str).collect();
    assert!(new.is_empty(), "{LIST} lacks:\n{}\nAdd them with: {ADD}", new.join("\n"));
    assert!(adds || text.lines().eq(&stored), "{LIST} is not sorted. Sort it with: {ADD}");
}

fn lines(lines: &[&str]) -> Lines {
    lines.iter().map(|line| (*line).to_owned()).collect()
}

#[test]
fn a_removed_item_and_a_changed_type_are_found_and_adding_hides_neither() {
    let stored = lines(&["config a = size", "config b = integer", "config c = text"]);
    let offered = lines(&["config a = size", "config b = text", "config d = text"]);
    let findings =
        ["changed: config b = integer\n    now: config b = text", "   gone: config c = text"];
    assert_eq!(broken(&stored, &stored), [""; 0]);
    assert_eq!(broken(&stored, &offered), findings);

    let added = extended(&stored, &offered);
    assert!(added.is_superset(&stored));
    assert_eq!(added.difference(&stored).collect::<Vec<_>>(), ["config d = text"]);
    assert_eq!(broken(&added, &offered), findings);
}

#[test]
fn an_arity_may_only_widen() {
    let kept = [(2, 2), (2, -2), (3, -2), (-3, -2)].map(|pair| (pair, true));
    let lost = [(2, 3), (2, 1), (2, -3), (-2, 2), (-2, -3)].map(|pair| (pair, false));
    for ((old, new), is_kept) in kept.into_iter().chain(lost) {
        let [stored, offered] = [old, new].map(|it| lines(&[&format!("resp get = arity {it}")]));
        assert_eq!(broken(&stored, &offered).is_empty(), is_kept, "{old} to {new}");
        assert_eq!(extended(&stored, &offered).is_superset(&offered), is_kept, "{old} to {new}");
    }
}

#[test]
fn a_request_may_only_require_less() {
    let line = |names: &[&str]| requires("cli set", lines(names));
    assert!(covers(&line(&["a"]), &line(&["a", "b"])) && covers(&line(&[]), &line(&["a"])));
    assert!(!covers(&line(&["a", "b"]), &line(&["a"])) && !covers(&line(&["a"]), &line(&[])));
}
