//! Round trips, golden bytes, garbage, bounds.

use bytes::{BufMut, BytesMut};
use proptest::prelude::*;

use super::*;
use crate::cluster::machine::{Form, Founder};
use crate::cluster::table::{LinearizableReads, OnMajorityLoss};
use crate::types::Slot;
use crate::types::limits::CONTROLLER_REPLICAS_MAX;
use crate::types::wire::{hex, put_bytes};

fn register(info: NodeInfo, lost: Vec<ReplicaId>) -> ClusterCommand {
    let (node, level) = (NodeId(300), Level::ONE);
    ClusterCommand::RegisterNode(RegisterNode { node, info, incarnation: 4, lost, level })
}

fn commands() -> Vec<ClusterCommand> {
    let info = NodeInfo {
        store_id: 0x0102,
        peer_addr: "p:1".to_owned(),
        grpc_addr: "g:2".to_owned(),
        http_addr: "h:3".to_owned(),
        zone: "z".to_owned(),
        resp_addr: String::new(),
        weight: 1,
    };
    let with_resp = NodeInfo { resp_addr: "r:4".to_owned(), ..info.clone() };
    [
        register(info, Vec::new()),
        ClusterCommand::Form(Form {
            cluster_id: 0x0a0b,
            founders: vec![
                Founder { node: NodeId(1), store_id: 5 },
                Founder { node: NodeId(2), store_id: 6 },
            ],
            nodes_min: 2,
            shards: 16,
            replicas: 3,
            bytes_max: 1 << 20,
            reads: LinearizableReads::Lease,
            on_majority_loss: OnMajorityLoss::Wait,
            pop_delivery: Default::default(),
            seed: 0x1122_3344_5566_7788,
            level: Level::ONE,
            eviction: Default::default(),
        }),
        register(with_resp, vec![ReplicaId(5), ReplicaId(300)]),
        ClusterCommand::ReportLost(ReportLost {
            node: NodeId(300),
            incarnation: 4,
            replicas: vec![ReplicaId(7)],
        }),
        ClusterCommand::RaiseAlarm(RaiseAlarm {
            kind: AlarmKind::ReplicaLost,
            shard: ShardId(3),
            replica: ReplicaPlacement { replica: ReplicaId(300), node: NodeId(5) },
        }),
        ClusterCommand::AckAlarms(AckAlarms::All),
        ClusterCommand::AckAlarms(AckAlarms::Ids(vec![1, 300])),
        ClusterCommand::EndReplacement(EndReplacement {
            group: GroupId(4),
            joins: ReplicaId(300),
            joined: true,
        }),
        ClusterCommand::ReportVoters(ReportVoters {
            shard: ShardId(3),
            joins: ReplicaId(300),
            replica: ReplicaId(1),
            voters: [vec![1, 2], vec![1, 300]]
                .map(|half| half.into_iter().map(ReplicaId).collect())
                .to_vec(),
        }),
    ]
    .into_iter()
    .chain(moves())
    .chain(shards())
    .collect()
}

fn shards() -> [ClusterCommand; 9] {
    let (migration, shard) = (MigrationId(300), ShardId(3));
    let slots = [Slot(1), Slot(2)].into_iter().collect();
    [
        ClusterCommand::ChangeShards(ChangeShards::Add { shards: 300 }),
        ClusterCommand::ChangeShards(ChangeShards::Remove(shard)),
        ClusterCommand::ChangeShards(ChangeShards::Split { shard, shards: 9 }),
        ClusterCommand::ChangeShards(ChangeShards::Stop),
        ClusterCommand::StartMigration(StartMigration {
            from: shard,
            to: ShardId(4),
            slots,
            driver: 5,
        }),
        ClusterCommand::DecideMigration(DecideMigration { migration, commit: true }),
        ClusterCommand::EndMigration(EndMigration { migration, shard }),
        ClusterCommand::RaiseVersions(7),
        ClusterCommand::ReportQuota(ReportQuota {
            shard,
            generation: Generation(2),
            bytes_max: 300,
            wants: true,
            spare: 4,
        }),
    ]
}

fn moves() -> [ClusterCommand; 9] {
    let (node, group, replica) = (NodeId(300), GroupId(4), ReplicaId(300));
    let replace = NodeChange::Replace { store_id: 0x0102, accept_data_loss: true };
    [
        ClusterCommand::ChangeNode(ChangeNode { node, change: NodeChange::Remove }),
        ClusterCommand::ReportSilent(ReportSilent { group, replica }),
        ClusterCommand::BeginReplacement(BeginReplacement { group, joins: replica }),
        ClusterCommand::ChangeNode(ChangeNode { node, change: replace }),
        ClusterCommand::ChangeNode(ChangeNode { node, change: NodeChange::Maintain }),
        ClusterCommand::TransferLeader(TransferLeader { shard: ShardId(3), node }),
        ClusterCommand::SpreadLeaders,
        ClusterCommand::Recover(Box::new(Recover {
            table: RoutingTable::default(),
            seed: 9,
            gone: [node].into(),
        })),
        ClusterCommand::RestartShard(ShardId(300)),
    ]
}

fn replies() -> Vec<ClusterReply> {
    vec![
        ClusterReply::Done { epoch: RoutingEpoch(300) },
        ClusterReply::NotFormed,
        ClusterReply::StoreConflict { known: 0x0102, why: "why".to_owned() },
        ClusterReply::Superseded { incarnation: 9 },
        ClusterReply::StoreRetired,
        ClusterReply::OtherCluster { cluster_id: 3 },
        ClusterReply::Invalid { problem: "no".to_owned() },
        ClusterReply::AlreadyDecided { epoch: RoutingEpoch(4) },
    ]
}

/// These bytes belong to level 1.
#[test]
fn bytes_are_golden() {
    let zeros = "0000000000000000000000000000";
    let commands: Vec<String> = commands().iter().map(|c| hex(&encode_command(c))).collect();
    let expected = [
        format!(
            "0a2d 08ac02 1226 0a100201{zeros} 1203703a31 1a03673a32 2203683a33 32017a 3801 1804"
        ),
        format!(
            "1255 0a100b0a{zeros} 1214 0801 12100500{zeros} 1214 0802 12100600{zeros} \
             1802 2010 2803 30808040 398877665544332211 4001 4801"
        ),
        format!(
            "0a37 08ac02 122b 0a100201{zeros} 1203703a31 1a03673a32 2203683a33 2a03723a34 32017a \
             3801 1804 220305ac02"
        ),
        "1a08 08ac02 1004 1a0107".to_owned(),
        "2209 0802 1003 18ac02 2005".to_owned(),
        "3200".to_owned(),
        "2a05 0a0301ac02".to_owned(),
        "3a07 0804 10ac02 1801".to_owned(),
        "4214 0803 10ac02 1801 22040a020102 22050a0301ac02".to_owned(),
        "4a05 08ac02 1003".to_owned(),
        "5205 0804 10ac02".to_owned(),
        "5a05 0804 10ac02".to_owned(),
        format!("4a19 08ac02 1004 1801 22100201{zeros}"),
        "4a05 08ac02 1005".to_owned(),
        "6205 0803 10ac02".to_owned(),
        "6a00".to_owned(),
        format!("7227 0a18 {zeros}00000000000000000000 11 0900000000000000 1a02ac02"),
        "78ac02".to_owned(),
        "820103 08ac02".to_owned(),
        "820102 1003".to_owned(),
        "820106 1a04 0803 1009".to_owned(),
        "820102 2200".to_owned(),
        "8a0112 0803 1004 1a03010101 21 0500000000000000".to_owned(),
        "920105 08ac02 1001".to_owned(),
        "9a0105 08ac02 1003".to_owned(),
        "a00107".to_owned(),
        "aa010b 0803 1002 18ac02 2001 2804".to_owned(),
    ];
    assert_eq!(commands, expected.map(|hex| hex.replace(' ', "")));
    let replies: Vec<String> = replies().iter().map(|r| hex(&encode_reply(r))).collect();
    let expected = [
        "08ac02".to_owned(),
        "1200".to_owned(),
        format!("1a170a100201{zeros}1203776879"),
        "2009".to_owned(),
        "3a00".to_owned(),
        format!("2a100300{zeros}"),
        "32026e6f".to_owned(),
        "4004".to_owned(),
    ];
    assert_eq!(replies, expected);
    let entry = encode_entry(300, Bytes::from_static(&[0x32, 0]));
    assert_eq!(hex(&entry), "08ac0212023200");
}

/// Each is one field, so no cut leaves a shorter one that is whole.
#[test]
fn round_trips_and_every_cut_is_an_error() {
    for command in commands() {
        let bytes = encode_command(&command);
        assert_eq!(decode_command(bytes.clone()), Ok(command.clone()));
        for len in 0..bytes.len() {
            assert!(decode_command(bytes.slice(..len)).is_err(), "{len}");
        }
        assert!(decode_command([&bytes[..], &[0]].concat().into()).is_err());
        let entry = encode_entry(300, bytes);
        assert_eq!(decode_entry(entry.clone()), Ok((300, command)));
        for len in 0..entry.len() {
            assert!(decode_entry(entry.slice(..len)).is_err(), "{len}");
        }
    }
    for reply in replies() {
        let bytes = encode_reply(&reply);
        assert_eq!(decode_reply(bytes.clone()), Ok(reply));
        for len in 0..bytes.len() {
            assert!(decode_reply(bytes.slice(..len)).is_err());
        }
    }
}

#[test]
fn a_field_of_another_build_is_passed_over_and_kept() {
    let unknown = [0xa2, 6, 1, 9];
    for command in commands() {
        let bytes = Bytes::from([&encode_command(&command)[..], &unknown].concat());
        assert_eq!(decode_command(bytes.clone()), Ok(command.clone()));
        let entry = encode_entry(300, bytes.clone());
        assert!(entry.ends_with(&bytes), "in the log as it came");
        assert_eq!(decode_entry(entry), Ok((300, command)));
    }
    assert!(decode_command(Bytes::copy_from_slice(&unknown)).is_err(), "an unknown command");
    assert!(decode_reply(Bytes::copy_from_slice(&unknown)).is_err(), "an unknown reply");
}

#[test]
fn what_is_missing_unknown_or_too_much_is_refused() {
    let refused = |change: Change| {
        let command = proto::Command { change: Some(change) };
        decode_command(command.encode_to_vec().into()).is_err()
    };
    let raise = |kind, shard| proto::RaiseAlarm { kind, shard, replica: 1, node: 1 };
    assert!(!refused(Change::RaiseAlarm(raise(1, 1))));
    for (kind, shard) in [(0, 1), (4, 1), (257, 1), (1, 1 << 16)] {
        assert!(refused(Change::RaiseAlarm(raise(kind, shard))), "{kind} {shard}");
    }
    for change in [0, 4, -1] {
        assert!(
            refused(Change::ChangeNode(proto::ChangeNode {
                node: 1,
                change,
                ..proto::ChangeNode::default()
            })),
            "{change}"
        );
    }
    assert!(refused(Change::RegisterNode(proto::RegisterNode::default())), "no info");
    assert!(refused(Change::Form(proto::Form::default())), "no name");
    let many = (0..=ALARMS_MAX as u64).collect();
    assert!(refused(Change::AckAlarms(proto::AckAlarms { ids: many })));
    let replicas = vec![1; LOST_REPORTED_MAX + 1];
    assert!(refused(Change::ReportLost(proto::ReportLost { replicas, ..Default::default() })));
    let commands = commands();
    let [ClusterCommand::RegisterNode(register), ClusterCommand::Form(form), ..] = &commands[..]
    else {
        panic!("the first two")
    };
    let refused = |command| decode_command(encode_command(&command)).is_err();
    let mut long = register.clone();
    long.info.zone = "z".repeat(TEXT_BYTES_MAX + 1);
    assert!(refused(ClusterCommand::RegisterNode(long)));
    let founders = vec![form.founders[0]; CONTROLLER_REPLICAS_MAX + 1];
    assert!(refused(ClusterCommand::Form(Form { founders, ..form.clone() })));
    // An unknown field that is longer than all of a command.
    let mut padded = BytesMut::from(&encode_command(&commands[0])[..]);
    padded.put_slice(&[0xa2, 6]);
    put_bytes(&mut padded, &[0; COMMAND_BYTES_MAX]);
    assert!(decode_command(padded.freeze()).is_err());
}

proptest! {
    #[test]
    fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..128)) {
        let bytes = Bytes::from(bytes);
        if let Ok(command) = decode_command(bytes.clone()) {
            prop_assert_eq!(decode_command(encode_command(&command)), Ok(command));
        }
        let _ = decode_reply(bytes);
    }
}

#[test]
fn the_command_after_the_last_is_newer() {
    let (found, max) = (COMMAND_FIELD_MAX + 1, COMMAND_FIELD_MAX);
    let mut command = BytesMut::new();
    crate::types::wire::put_varint(&mut command, found << 3 | 2);
    command.extend_from_slice(&[0]);
    let newer = Newer { what: "cluster command", found, max };
    assert_eq!(decode_command(command.freeze()), Err(newer.into()), "raise COMMAND_FIELD_MAX");
}
