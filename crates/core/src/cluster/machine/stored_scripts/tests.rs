use super::super::tests::Cluster;
use super::super::{ClusterCommand, Recover, SetClusterLevel};
use super::*;
use crate::codec::cluster_record::{decode_command, encode_command};
use crate::types::NodeId;
use crate::types::wire::hex;

fn at_level_2() -> Cluster {
    let mut cluster = Cluster::formed(3, 2);
    let stores = cluster.machine.table().stores();
    cluster.done(ClusterCommand::SetLevel(SetClusterLevel::new(Level::TWO, stores)));
    cluster
}

fn load(text: &str, scripts_max: u64, bytes_max: u64) -> ClusterCommand {
    let text = Bytes::copy_from_slice(text.as_bytes());
    ClusterCommand::LoadScript(LoadScript { text, scripts_max, bytes_max })
}

fn loaded(texts: &[&str]) -> Cluster {
    let mut cluster = at_level_2();
    texts.iter().for_each(|text| cluster.done(load(text, 100, 100)));
    cluster
}

/// Oldest first.
fn texts(cluster: &Cluster) -> Vec<&str> {
    let sources = cluster.machine.scripts.by_index.values();
    sources.map(|source| std::str::from_utf8(&source.text).unwrap()).collect()
}

fn chunks(machine: &ClusterMachine, bytes_max: usize) -> Vec<Bytes> {
    let mut walk = machine.scripts().walk();
    std::iter::from_fn(|| walk.next_chunk(bytes_max)).collect()
}

fn restore(first: &[u8], chunks: &[Bytes]) -> Result<ClusterMachine, Error> {
    let mut scripts = StoredScripts::default();
    chunks.iter().try_for_each(|chunk| scripts.restore_chunk(chunk.clone()))?;
    ClusterMachine::decode_snapshot_with(first, scripts)
}

#[test]
fn a_load_stores_the_text_and_leaves_the_table_as_it_is() {
    let mut cluster = at_level_2();
    let (table, digest) = (cluster.machine.table(), cluster.machine.digest());
    assert_eq!(cluster.apply(load("return 1", 9, 99)), ClusterReply::Done { epoch: table.epoch });
    let source = ScriptSource::new(Bytes::from_static(b"return 1"));
    assert_eq!(cluster.machine.scripts().get(&source.sha), Some(&source));
    assert_eq!(cluster.machine.scripts().get(&ScriptSha::of(b"return 2")), None);
    assert_eq!(cluster.machine.table(), table);
    assert_ne!(cluster.machine.digest(), digest);
}

#[test]
fn the_oldest_scripts_are_dropped_at_either_bound() {
    let mut cluster = loaded(&["a", "bb", "ccc", "a"]);
    assert_eq!(texts(&cluster), ["bb", "ccc", "a"], "a second load makes it the newest");
    cluster.done(load("d", 3, 100));
    assert_eq!(texts(&cluster), ["ccc", "a", "d"]);
    cluster.done(load("ee", 100, 4));
    assert_eq!((texts(&cluster), cluster.machine.scripts().bytes()), (vec!["a", "d", "ee"], 4));
    cluster.done(load("too long", 0, 4));
    assert_eq!(texts(&cluster), ["too long"], "a load never fails for lack of space");
}

#[test]
fn the_digest_covers_the_texts_and_their_order() {
    let digest = |texts: &[&str]| loaded(texts).machine.digest();
    assert_eq!(digest(&["a", "b"]), digest(&["a", "b"]));
    assert_ne!(digest(&["a", "b"]), digest(&["a", "c"]));
    assert_ne!(digest(&["a", "b"]), digest(&["b", "a"]));
}

#[test]
fn every_flush_shows_in_the_table() {
    let mut cluster = loaded(&["a"]);
    for _ in 0..2 {
        let epoch = RoutingEpoch(cluster.machine.table().epoch.0 + 1);
        assert_eq!(cluster.apply(ClusterCommand::FlushScripts), ClusterReply::Done { epoch });
        assert_eq!(cluster.machine.table().script_flush_epoch, epoch);
        assert_eq!(cluster.machine.scripts(), &StoredScripts::default());
    }
}

#[test]
fn level_1_refuses_scripts() {
    let mut cluster = Cluster::formed(3, 2);
    for command in [load("a", 9, 99), ClusterCommand::FlushScripts] {
        let reply = cluster.apply(command);
        assert!(matches!(reply, ClusterReply::Invalid { .. }), "{reply:?}");
    }
    assert_eq!(cluster.machine.scripts(), &StoredScripts::default());
}

#[test]
fn a_forced_controller_has_no_scripts_and_its_flushes_are_later_than_all_before() {
    let mut cluster = loaded(&[]);
    cluster.done(ClusterCommand::FlushScripts);
    cluster.done(load("a", 9, 99));
    let survived = cluster.machine.table();
    cluster.done(ClusterCommand::FlushScripts);
    let unseen = cluster.machine.table().script_flush_epoch;

    let table = survived.recovered(NodeId(1), 0);
    let recover = ClusterCommand::Recover(Box::new(Recover { table, seed: 1, gone: [].into() }));
    let mut forced = Cluster::default();
    forced.done(decode_command(encode_command(&recover)).unwrap());
    assert!(texts(&forced).is_empty());
    assert_eq!(forced.machine.table().script_flush_epoch, survived.script_flush_epoch);
    forced.done(ClusterCommand::FlushScripts);
    assert!(forced.machine.table().script_flush_epoch > unseen);
}

#[test]
fn a_snapshot_restores_the_scripts_in_their_order() {
    let mut cluster = loaded(&["gone"]);
    cluster.done(ClusterCommand::FlushScripts);
    ["a", "", "ccc", "a"].iter().for_each(|text| cluster.done(load(text, 9, 99)));
    let first = cluster.machine.encode_snapshot();
    for (bytes_max, count) in [(1, 3), (1_000, 1)] {
        let chunks = chunks(&cluster.machine, bytes_max);
        assert_eq!(chunks.len(), count);
        assert_eq!(restore(&first, &chunks).as_ref(), Ok(&cluster.machine));
    }
}

#[test]
fn a_snapshot_with_missing_repeated_or_changed_scripts_is_refused() {
    let machine = loaded(&["a", "b"]).machine;
    let first = machine.encode_snapshot();
    let [a, b] = <[Bytes; 2]>::try_from(chunks(&machine, 1)).unwrap();
    let changed = Bytes::from([&b[..2], &b"c"[..]].concat());
    let damaged = [
        vec![],
        vec![a.clone()],
        vec![b.clone(), a.clone()],
        vec![a.clone(), b.clone(), b.clone()],
        vec![a.clone(), b.slice(..2)],
        vec![a.clone(), changed],
        vec![a.clone(), b, Bytes::new()],
    ];
    for chunks in damaged {
        assert!(restore(&first, &chunks).is_err(), "{chunks:?}");
    }
    assert!(restore(&Cluster::formed(3, 2).machine.encode_snapshot(), &[a]).is_err(), "level 1");
}

/// These bytes belong to level 2.
#[test]
fn bytes_are_golden() {
    let commands = [
        (load("ab", 300, 5), "c201090a02616210ac021805"),
        (ClusterCommand::FlushScripts, "ca0100"),
    ];
    for (command, golden) in commands {
        let bytes = encode_command(&command);
        assert_eq!(hex(&bytes), golden);
        assert_eq!(decode_command(bytes), Ok(command));
    }
    // Entries 1 to 5 form the cluster and raise its level.
    let machine = loaded(&["ab", "c"]).machine;
    assert_eq!(hex(&chunks(&machine, 1_000)[0]), "06026162070163");
    assert_eq!(hex(&machine.encode_snapshot()[..2]), "0d02");
}

#[test]
fn a_text_above_the_ceiling_is_not_decoded() {
    let decodes = |len| decode_command(encode_command(&load(&"x".repeat(len), 1, 1))).is_ok();
    assert!(decodes(SCRIPT_BYTES_MAX) && !decodes(SCRIPT_BYTES_MAX + 1));
}

#[test]
fn only_a_script_among_the_newest_needs_no_second_load() {
    let cluster = loaded(&["a", "b", "ccc"]);
    let has_loaded = |text: &'static str, scripts_max, bytes_max| {
        let load = LoadScript { text: text.into(), scripts_max, bytes_max };
        cluster.machine.scripts().has_loaded(&ScriptSha::of(&load.text), &load)
    };
    assert!(has_loaded("ccc", 3, 5) && has_loaded("a", 16, 32));
    assert!(!has_loaded("d", 16, 32));
    assert!(!has_loaded("a", 15, 32) && !has_loaded("a", 16, 31), "it must become the newest");
    assert!(!has_loaded("ccc", 2, 5) && !has_loaded("ccc", 3, 4), "lower bounds drop scripts");
}
