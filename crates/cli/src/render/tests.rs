use raftcache_admin_model::{NodeStatus, ShutdownPhase, TableSummary};
use raftcache_core::cluster::machine::alarms::AlarmKind;
use raftcache_core::cluster::table::{ReplicaPlacement, RoutingTable};
use raftcache_core::types::{Generation, ReplicaId, RoutingEpoch, ShardId};

use super::*;

fn replica(shard: u16, replica: u64, role: &str, term: u64, applied: u64) -> ReplicaStatus {
    ReplicaStatus {
        group: GroupId::of_shard(ShardId(shard)),
        replica: ReplicaId(replica),
        role: role.to_owned(),
        leader: Some(NodeId(1)),
        has_quorum: true,
        quorum_age_ms: Some(100),
        term,
        last_index: 120,
        committed_index: 120,
        applied_index: applied,
        keys: 7,
        keys_with_ttl: 2,
        ttl_average_ms: 1_000,
        databases: Vec::new(),
        bytes: 1_024,
        bytes_max: 67_108_864,
        evictions: 0,
        expirations: 0,
        digest: "00ff".to_owned(),
        log_bytes: 10,
        snapshot_index: 0,
        follower_lag: None,
        voters: Vec::new(),
        unspillable_bytes: 0,
        kept_bytes: 0,
        idempotency_keys: 0,
        retry_bytes: 0,
        locks: 0,
        saved_bytes: 0,
    }
}

fn node(node: u64, ready: bool, replicas: Vec<ReplicaStatus>) -> NodeReport {
    let status = NodeStatus {
        node: NodeId(node),
        version: "0.1.0".to_owned(),
        build: None,
        unix_ms: None,
        ready,
        stops: ShutdownPhase::No,
        not_ready_because: if ready { vec![] } else { vec!["replica 1 catches up".to_owned()] },
        warnings: Vec::new(),
        durability: "wal".to_owned(),
        linearizable_reads: Default::default(),
        plain_cluster_clients: 0,
        peers: 2,
        move_stalled: None,
        refuses_writes: Vec::new(),
        transactions_blocked: Vec::new(),
        slow_because: Vec::new(),
        advisories: Vec::new(),
        faults: Vec::new(),
        fatal_entries: Vec::new(),
        survivors: Vec::new(),
        peers_connected: 2,
        peers_unreachable: Vec::new(),
        snapshot_rate_max: 0,
        tier_bytes_max: None,
        auto_shards: false,
        gather_advice: None,
        levels: Default::default(),
        counters: None,
        feeders: Vec::new(),
        loading: Vec::new(),
        replicas,
    };
    NodeReport { node: NodeId(node), status: Some(status), error: None }
}

fn placement(shard: u16, first: u64) -> ShardSummary {
    let replicas = (0..3)
        .map(|i| ReplicaPlacement { replica: ReplicaId(first + i), node: NodeId(i + 1) })
        .collect();
    ShardSummary {
        shard: ShardId(shard),
        generation: Generation(1),
        slots: 8_192,
        replicas,
        closed: false,
        waits: false,
        lost_replicas: Vec::new(),
    }
}

fn three_nodes() -> ClusterStatus {
    let summary = |id: u64| NodeSummary {
        node: NodeId(id),
        grpc_addr: format!("127.0.0.1:{}", 8_078 + 2 * id),
        http_addr: format!("127.0.0.1:{}", 8_079 + 2 * id),
        peer_addr: format!("127.0.0.1:{}", 9_000 + id),
        zone: if id == 3 { String::new() } else { format!("zone-{id}") },
        holds: 2,
        controller: id != 3,
        state: if id == 2 { NodeState::Draining } else { NodeState::Member },
    };
    let table = TableSummary {
        epoch: RoutingEpoch(4),
        cluster_id: "0123456789abcdef0123456789abcdef".to_owned(),
        nodes: (1..=3).map(summary).collect(),
        shards: vec![placement(0, 1), placement(1, 4)],
        eviction: EvictionPage::new(&RoutingTable::default()),
        follows: Vec::new(),
        slot_layout: None,
        alarms: Vec::new(),
    };
    let error = Some("cannot ask 127.0.0.1:8085: connection refused".to_owned());
    let nodes = vec![
        // Node 1 still believes to lead shard 1 in an older term.
        node(1, true, vec![replica(0, 1, "leader", 3, 120), replica(1, 4, "leader", 2, 100)]),
        node(2, false, vec![replica(0, 2, "follower", 3, 118), replica(1, 5, "leader", 5, 120)]),
        NodeReport { node: NodeId(3), status: None, error },
    ];
    ClusterStatus { table, nodes, failures_survived: None }
}

#[test]
fn a_node_in_maintenance_is_named_although_it_is_down() {
    let mut status = three_nodes();
    status.table.nodes[2].state = NodeState::Maintenance;
    let text = cluster(&status);
    assert!(text.contains("node 3 is in maintenance; raftcache node join 3 ends it"), "{text}");
}

#[test]
fn a_cluster_is_rendered_in_aligned_columns() {
    let golden = "\
cluster 0123456789abcdef0123456789abcdef epoch 4
No answer from node 3
   cannot ask 127.0.0.1:8085: connection refused
-> Bring back node 3. If no process has stopped, check the network, and ask another node: this one may be cut off. Recover shards or the controller only if disks are lost for good.
a shard or the controller has no quorum among the nodes that answered. Start the missing nodes, and wait for their replicas.

NODE  READY  ZONE    GRPC            HTTP            PEER            VERSION  NOTE
1     yes    zone-1  127.0.0.1:8080  127.0.0.1:8081  127.0.0.1:9001  0.1.0
2     no     zone-2  127.0.0.1:8082  127.0.0.1:8083  127.0.0.1:9002  0.1.0    replica 1 catches up
3     ?      -       127.0.0.1:8084  127.0.0.1:8085  127.0.0.1:9003  -        cannot ask 127.0.0.1:8085: connection refused

SHARD  GEN  SLOTS  LEADER  TERM  APPLIED  KEYS  BYTES  LIMIT     LAG  REPLICAS
0      1    8192   1       3     120      7     1024   67108864  ?    1:1* 2:2 3:3!
1      1    8192   2       5     120      7     1024   67108864  ?    1:4 2:5* 3:6!
";
    assert_eq!(cluster(&three_nodes()), golden);
}

#[test]
fn failures_are_counted_by_the_running_voters_of_the_weakest_set() {
    let line_with = |running: u64, sets: &[u64], broken: &[(u64, u64)]| {
        let voters = Vec::from_iter(sets.iter().map(|size| (1..=*size).map(ReplicaId).collect()));
        let report = |id| {
            let of_group = |group| ReplicaStatus {
                group,
                voters: voters.clone(),
                ..replica(0, id, "follower", 1, 1)
            };
            let mut report = node(id, true, [0, 1, 2].map(GroupId).map(of_group).into());
            let peers = broken.iter().filter(|link| link.0 == id).map(|link| NodeId(link.1));
            report.status.as_mut().unwrap().peers_unreachable = peers.collect();
            report
        };
        fault_tolerance(&ClusterStatus {
            nodes: (1..=running).map(report).collect(),
            ..three_nodes()
        })
    };
    let undialled = [(2, 1), (3, 1), (4, 1), (5, 1)];
    assert!(
        line_with(3, &[3], &undialled).contains("no node failure. Node 2 cannot connect to node 1")
    );
    assert!(line_with(5, &[5], &undialled).contains("survives 1 node failure. Node 2"));
    assert!(line_with(5, &[5], &[(1, 2)]).contains("survives 2 node failures. Node 1"));
    assert!(line_with(2, &[3], &[(1, 3), (2, 3)]).contains("failure. Start the missing nodes"));
    let line = |running: u64, sets: &[u64]| line_with(running, sets, &[]);
    assert_eq!(line(5, &[5]), "the cluster survives 2 node failures\n");
    assert_eq!(line(5, &[5, 3]), "the cluster survives 1 node failure\n");
    assert!(line(3, &[1, 3]).ends_with("no node failure. Run: raftcache replicas set 3\n"));
    assert!(line(2, &[3]).contains("no node failure. Start the missing nodes"));
    assert!(line(4, &[5]).contains("1 node failure. No node is missing"));
}

#[test]
fn nodes_are_rendered_with_what_they_hold() {
    let golden = "\
NODE  STATE     REPLICAS  CONTROLLER  ZONE    GRPC
1     member    2         yes         zone-1  127.0.0.1:8080
2     draining  2         yes         zone-2  127.0.0.1:8082
3     member    2         -           -       127.0.0.1:8084
";
    assert_eq!(nodes(&three_nodes().table.nodes), golden);
}

#[test]
fn lag_is_that_of_the_replica_furthest_behind() {
    let mut status = three_nodes();
    status.nodes[2] =
        node(3, true, vec![replica(0, 3, "learner", 3, 90), replica(1, 6, "follower", 5, 120)]);
    let text = cluster(&status);
    let rows: Vec<Vec<&str>> = text.lines().map(|l| l.split_whitespace().collect()).collect();
    let shard = |id: &str| {
        let at = rows.iter().position(|row| row.first() == Some(&"SHARD")).unwrap();
        rows[at..].iter().find(|row| row[0] == id).unwrap().clone()
    };
    assert_eq!(shard("0")[9..], ["30", "1:1*", "2:2", "3:3+"]);
    assert_eq!(shard("1")[9], "20");
}

#[test]
fn a_cluster_that_has_not_formed_says_so_and_a_leaderless_shard_too() {
    let mut status = three_nodes();
    status.table.epoch = RoutingEpoch(0);
    for report in status.nodes.iter_mut().filter_map(|r| r.status.as_mut()) {
        for replica in &mut report.replicas {
            replica.role = "candidate".to_owned();
        }
    }
    let text = cluster(&status);
    assert!(text.starts_with("cluster 0123456789abcdef0123456789abcdef epoch 0 (not formed)\n"));
    assert!(
        text.contains("\n0      1    8192   none    -     -        -     -      -      -    1:1")
    );
}

fn lost(shard: u16) -> Alarm {
    Alarm {
        id: u64::from(shard) + 1,
        kind: AlarmKind::MajorityLost,
        shard: ShardId(shard),
        generation_before: Generation(1),
        generation: Generation(2),
        replicas: Vec::new(),
        first_unix_ms: 1_700_000_000_000,
        last_unix_ms: 1_700_000_000_000,
        count: 1,
    }
}

#[test]
fn alarms_stand_at_the_end_of_a_status_and_the_rest_is_counted() {
    let mut status = three_nodes();
    assert!(!cluster(&status).contains("ALARM"));
    status.table.alarms = (0..20).map(lost).collect();
    let text = cluster(&status);
    let shown: Vec<&str> = text.lines().skip_while(|l| !l.starts_with("ALARM")).collect();
    assert_eq!(shown.len(), 18, "{text}");
    assert_eq!(shown[0], "ALARM  KIND           LAST                  TIMES  WHAT");
    let what = "shard 0 lost its majority: generation 2 began empty, and has the keys of generation 1 only after raftcache shard recover";
    assert_eq!(shown[1], format!("1      majority_lost  2023-11-14T22:13:20Z  1      {what}"));
    assert_eq!(shown[17], "and 4 more: raftcache alarm list");
    assert!(!status.healthy());
    assert_eq!(alarms(&[], 16), "no alarm is active\n");
}

#[test]
fn times_are_those_of_the_calendar() {
    for (unix_s, shown) in [
        (0, "1970-01-01T00:00:00Z"),
        (951_782_399, "2000-02-28T23:59:59Z"),
        (951_782_400, "2000-02-29T00:00:00Z"),
        (1_709_251_199, "2024-02-29T23:59:59Z"),
        (1_735_689_599, "2024-12-31T23:59:59Z"),
        (4_107_542_400, "2100-03-01T00:00:00Z"),
    ] {
        assert_eq!(utc(unix_s * 1_000), shown);
    }
}

#[test]
fn a_recovery_reports_the_undecided_writes_that_it_drops() {
    let json = r#"{"shard":0,"replica":1,"set_aside_unix_ms":0,"written":5,"present":0,"refused":0,"evicted":0,"undecided":0}"#;
    let whole: ShardRecovery = serde_json::from_str(json).unwrap();
    assert_eq!(recovery(&whole, NodeId(3)).lines().count(), 1);
    let text =
        recovery(&ShardRecovery { undecided: 2, skipped_entries: vec![9], ..whole }, NodeId(3));
    assert!(text.contains("\nlog entry 9 is SKIPPED"), "{text}");
    assert!(text.contains("\n2 undecided writes are DROPPED"), "{text}");
}
