//! The logs of level 6 have the fields and records that the level adds.

use raftcache_core::cluster::machine::{ClusterCommand, Reconfigure};
use raftcache_core::types::commands::TransactionMode;
use raftcache_core::types::{Keep, TransactionStep};

use super::*;

fn field_of(command: &Command) -> Option<&'static str> {
    Some(match command {
        Command::Set(set) if set.keep == Keep::Always => "kept",
        Command::Set(set) if set.keep == Keep::Never => "not kept",
        Command::SetEviction(set) if set.policy.spares_kept_keys() => "policy",
        Command::Lock(lock) if lock.is_grace() => "grace",
        Command::Lock(lock) if lock.gives_way() => "gives way",
        Command::Lock(lock) if lock.is_revocable() => "revocable",
        Command::Script(script) if script.sender.is_some() => "sender",
        Command::Transaction(of) if of.mode == TransactionMode::AllOrNothing => "all or nothing",
        Command::Transaction(of) if of.steps.iter().any(TransactionStep::is_tied) => "tied",
        Command::CrossShard(record) => {
            record.body()?.replies().find_map(|reply| reply.id.fingerprint)?;
            "prepared fingerprint"
        }
        _ => return None,
    })
}

#[test]
fn the_commands_of_shards_have_every_field() {
    let fields = BTreeSet::from_iter(logged_commands(Level::SIX).iter().filter_map(field_of));
    let expected = [
        "all or nothing",
        "gives way",
        "grace",
        "kept",
        "not kept",
        "policy",
        "prepared fingerprint",
        "revocable",
        "sender",
        "tied",
    ];
    assert_eq!(fields, expected.into());
}

#[test]
fn the_commands_of_the_controller_have_every_field() {
    let commands = entries(Level::SIX, "controller-").map(|entry| decode_entry(entry).unwrap().1);
    let fields = commands.filter_map(|command| match command {
        ClusterCommand::Form(form) if form.pop_delivery != Default::default() => Some("pops"),
        ClusterCommand::SetLevel(set) if !set.defaults.is_empty() => Some("defaults"),
        ClusterCommand::Reconfigure(change) if change.level() == Level::SIX => Some(match change {
            Reconfigure::KeptClaim { .. } => "claim",
            Reconfigure::OnMajorityLoss(_) => "loss",
            _ => "policy",
        }),
        _ => None,
    });
    let expected = ["claim", "defaults", "loss", "policy", "pops"];
    assert_eq!(BTreeSet::from_iter(fields), expected.into());
}

/// Names a record of level 6.
fn kind_of(record: &Record) -> String {
    match record {
        Record::Staged(_, staged) => format!("staged {}", kind_of(staged)),
        Record::RemovedKeys(body) => format!("removed keys {}", body[0]),
        Record::Entry(_) => "entry".to_owned(),
        Record::Page(_) => "page".to_owned(),
        Record::CallerIds(_) => "ids".to_owned(),
        Record::MigratingReply(_) => "reply".to_owned(),
        Record::Eviction(_) => "policy".to_owned(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_snapshots_have_every_record() {
    let logs = stored(Level::SIX, "shard-").flat_map(|(_, records)| records);
    let mut kinds = BTreeSet::new();
    for (_, snapshot) in logs.filter(|(kind, _)| *kind == b'S') {
        for (_, chunk) in records(snapshot) {
            let Chunk { level, sequence, records: mut rest, .. } = Chunk::open(chunk).unwrap();
            if sequence == 0 {
                Header::decode(&mut rest, level).unwrap();
            }
            while !rest.is_empty() {
                let record = get_record(&mut rest).unwrap();
                kinds.extend((record.level() == Level::SIX).then(|| kind_of(&record)));
            }
        }
    }
    let expected = [
        "entry",
        "ids",
        "page",
        "policy",
        "removed keys 2",
        "removed keys 3",
        "staged entry",
        "staged ids",
        "staged page",
        "staged reply",
    ];
    assert_eq!(Vec::from_iter(kinds), expected);
}
