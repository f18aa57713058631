use super::*;
use crate::cluster::machine::tests::Cluster;
use crate::cluster::machine::{ClusterCommand, Reconfigure, Recover, SetClusterLevel};
use crate::codec::cluster_record::{decode_command, encode_command};
use crate::types::libraries::{
    AddPolicy, CopiedLibraries, Error, FunctionInfo, LIBRARIES_BYTES_MAX, LIBRARIES_MAX, Library,
    LibraryChange,
};
use crate::types::script::ScriptSource;
use crate::types::wire::hex;
use crate::types::{Generation, NodeId, ShardId};

/// Has one function of its own name.
fn library(name: &str, code: &str) -> Library {
    let functions = vec![FunctionInfo { name: name.to_owned(), description: None, flags: 1 }];
    Library { name: name.to_owned(), source: ScriptSource::new(code.to_owned().into()), functions }
}

fn plan(cluster: &Cluster, all: Vec<Library>) -> Result<LibraryEdit, Error> {
    cluster.machine.table().libraries.plan(&LibraryChange::Add(all, AddPolicy::Flush), NodeId(1))
}

fn keep_only(cluster: &mut Cluster, all: Vec<Library>) {
    let command = ClusterCommand::EditLibraries(plan(cluster, all).unwrap());
    cluster.done(decode_command(encode_command(&command)).unwrap());
}

fn fence(cluster: &mut Cluster, shard: u16) {
    let (shard, generation, epoch) = (ShardId(shard), Generation(1), cluster.machine.table().epoch);
    cluster.done(ClusterCommand::Reconfigure(Reconfigure::EvictionApplied {
        shard,
        generation,
        epoch,
    }));
}

fn loaded() -> Cluster {
    let mut cluster = Cluster::formed(3, 2);
    let stores = cluster.machine.table().stores();
    cluster.done(ClusterCommand::SetLevel(SetClusterLevel::new(Level::THREE, stores)));
    keep_only(&mut cluster, ["a", "b", "c"].map(|name| library(name, "old")).into());
    (0..2).for_each(|shard| fence(&mut cluster, shard));
    cluster
}

fn codes(table: &RoutingTable, shard_epoch: RoutingEpoch) -> [&str; 3] {
    [b"a", b"b", b"c"].map(|name| match table.function_for(name, shard_epoch) {
        FunctionLookup::Found(found) => std::str::from_utf8(&found.source.text).unwrap(),
        FunctionLookup::Absent => "absent",
        FunctionLookup::Undecided => "waits",
    })
}

/// INV-1.
#[test]
fn new_code_runs_only_after_every_shard_has_fenced_the_old() {
    let mut cluster = loaded();
    let stale = cluster.machine.table();
    keep_only(&mut cluster, vec![library("a", "new"), library("b", "old")]);
    let edited = cluster.machine.table().epoch;
    assert_eq!(codes(&stale, stale.epoch), ["old"; 3]);
    assert_eq!(codes(&stale, edited), ["waits"; 3]);
    for shard in 0..2 {
        assert_eq!(codes(&cluster.machine.table(), edited), ["waits", "old", "waits"]);
        fence(&mut cluster, shard);
    }
    assert_eq!(codes(&cluster.machine.table(), edited), ["new", "old", "absent"]);
}

#[test]
fn a_repeated_edit_and_a_copy_outside_a_follower_change_nothing() {
    let mut cluster = loaded();
    let edit = plan(&cluster, Vec::new()).unwrap();
    let copied = Some(CopiedLibraries { since: RoutingEpoch(0), source_epoch: RoutingEpoch(1) });
    let edits = [LibraryEdit { copied, ..edit.clone() }, edit.clone(), edit.clone()];
    let replies = edits.map(|edit| cluster.apply(ClusterCommand::EditLibraries(edit)));
    assert_eq!(
        replies.map(|reply| matches!(reply, ClusterReply::Done { .. })),
        [false, true, false]
    );
    let table = cluster.machine.table();
    assert!(table.libraries.result_from(&edit));
    assert!(!table.libraries.result_from(&LibraryEdit { author: NodeId(2), ..edit }));
}

#[test]
fn full_libraries_survive_a_snapshot_and_a_forced_controller() {
    let mut cluster = loaded();
    let sized = |bytes| vec![library("a", &"x".repeat(bytes - library("a", "").bytes()))];
    let many = (0..=LIBRARIES_MAX).map(|n| library(&n.to_string(), "")).collect();
    for beyond in [many, sized(LIBRARIES_BYTES_MAX + 1)] {
        assert_eq!(plan(&cluster, beyond).err(), Some(Error::Full));
    }
    keep_only(&mut cluster, sized(LIBRARIES_BYTES_MAX));
    let restored = ClusterMachine::decode_snapshot(&cluster.machine.encode_snapshot());
    assert_eq!(restored.as_ref(), Ok(&cluster.machine));

    let (old, mut forced) = (cluster.machine.table(), Cluster::default());
    let recover = Recover { table: old.recovered(NodeId(1), 0), seed: 1, gone: [].into() };
    forced.done(decode_command(encode_command(&ClusterCommand::Recover(recover.into()))).unwrap());
    assert_eq!(forced.machine.table().libraries, old.libraries);
    assert!(old.had_libraries_at(old.epoch) && !forced.machine.table().had_libraries_at(old.epoch));
}

#[test]
fn an_edit_has_golden_bytes_and_needs_level_3() {
    let (mut cluster, added) = (Cluster::formed(3, 2), library("a", "x"));
    let bytes = format!("ea012200010000010161{}01780101610001", added.source.sha);
    let command = ClusterCommand::EditLibraries(plan(&cluster, vec![added]).unwrap());
    assert_eq!(hex(&encode_command(&command)), bytes);
    assert!(matches!(cluster.apply(command), ClusterReply::Invalid { .. }));
}
