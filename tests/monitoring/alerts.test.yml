# promtool test rules alerts.test.yml
# Each check lists all firing alerts, so a healthy node or the cluster raftcache-b fails the test if it alerts.
rule_files: [../../deploy/prometheus/alerts.yml]
evaluation_interval: 1m

tests:
  - name: a node is down, another restarts, and a foreign job is down
    interval: 1m
    input_series:
      - {series: 'up{job="raftcache-a", instance="a1"}', values: 1 0x5 1x9}
      - {series: 'up{job="raftcache-a", instance="a2"}', values: 1 0 1x15}
      - {series: 'up{job="raftcache-a", instance="a3"}', values: 1x70}
      - {series: 'up{job="other", instance="x1"}', values: 0x70}
    promql_expr_test:
      - expr: &firing sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="RaftcacheNodeDown", job="raftcache-a", instance="a1"}', value: 1}
      - {expr: *firing, eval_time: 7m, exp_samples: []}

  - name: targets disappear from service discovery
    interval: 1m
    input_series:
      - {series: 'up{job="raftcache-a", instance="a1"}', values: 1x9 stale}
      - {series: 'raftcache_cluster_nodes{job="raftcache-a", instance="a1", state="member"}', values: 1x9 stale}
      - {series: 'raftcache_cluster_nodes{job="raftcache-a", instance="a1", state="silent"}', values: 1x9 stale}
      - {series: 'up{job="raftcache-b", instance="b1"}', values: 1x70}
      - {series: 'raftcache_cluster_nodes{job="raftcache-b", instance="b1", state="member"}', values: 1x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="RaftcacheNodesMissing", job="raftcache-a"}', value: 1}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="RaftcacheClusterDown", job="raftcache-a"}', value: 1}
      - {expr: *firing, eval_time: 70m, exp_samples: []}

  - name: a node is alone, which says nothing about the clocks
    interval: 1m
    input_series:
      - {series: 'raftcache_node_ready{job="raftcache-a", instance="a1"}', values: 0x70}
      - {series: 'raftcache_controller_has_quorum{job="raftcache-a", instance="a1"}', values: 0x70}
      - {series: 'raftcache_wall_time_unknown{job="raftcache-a", instance="a1"}', values: 1x70}
      - {series: 'raftcache_node_ready{job="raftcache-b", instance="b1"}', values: 1x70}
      - {series: 'raftcache_controller_has_quorum{job="raftcache-b", instance="b2"}', values: 1x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="RaftcacheNodeNotReady", job="raftcache-a", instance="a1"}', value: 1}
          - {labels: '{alertname="RaftcacheControllerNoQuorum", job="raftcache-a"}', value: 1}

  - name: a crash loop
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="raftcache-a", instance="a1"}', values: 1 2 3 4x5}
      - {series: 'process_start_time_seconds{job="raftcache-a", instance="a2"}', values: 1 2x9}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="RaftcacheNodeRestarting", job="raftcache-a", instance="a1"}', value: 1}

  - name: shard 0 has no quorum, 1 no running replica, 2 one isolated replica, 3 no slots
    interval: 1m
    input_series:
      - {series: 'raftcache_shard_generation{job="raftcache-a", instance="a1", shard="0"}', values: 1x70}
      - {series: 'raftcache_shard_generation{job="raftcache-a", instance="a1", shard="1"}', values: 1x70}
      - {series: 'raftcache_shard_generation{job="raftcache-a", instance="a1", shard="2"}', values: 1x70}
      - {series: 'raftcache_shard_generation{job="raftcache-a", instance="a1", shard="3"}', values: 1x70}
      - {series: 'raftcache_shard_has_quorum{job="raftcache-a", instance="a1", shard="0"}', values: 0x70}
      - {series: 'raftcache_shard_has_quorum{job="raftcache-a", instance="a1", shard="2"}', values: 0x70}
      - {series: 'raftcache_shard_has_quorum{job="raftcache-a", instance="a2", shard="2"}', values: 1x70}
      - {series: 'raftcache_shard_slots{job="raftcache-a", instance="a1", shard="3"}', values: 0x70}
      - {series: 'raftcache_shard_has_quorum{job="raftcache-b", instance="b1", shard="0"}', values: 1x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 0m, exp_samples: []}
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="RaftcacheNoQuorum", job="raftcache-a"}', value: 1}
    alert_rule_test:
      - alertname: RaftcacheNoQuorum
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: raftcache-a, severity: critical}
            exp_annotations:
              summary: Shards have no quorum and refuse requests.
              description: 'Shards of raftcache-a without a quorum: 2.'
              runbook_url: docs/operate/runbook.md#raftcachenoquorum

  - name: a learner does not count as a replica, but an old build without shard_voter does
    interval: 1m
    input_series:
      - {series: 'raftcache_shard_replicas_wanted{job="raftcache-a", instance="a1", shard="0"}', values: 3x70}
      - {series: 'raftcache_shard_has_quorum{job="raftcache-a", instance="a1", shard="0"}', values: 1x70}
      - {series: 'raftcache_shard_has_quorum{job="raftcache-a", instance="a2", shard="0"}', values: 1x70}
      - {series: 'raftcache_shard_has_quorum{job="raftcache-a", instance="a3", shard="0"}', values: 1x70}
      - {series: 'raftcache_shard_voter{job="raftcache-a", instance="a3", shard="0"}', values: 0x6 1x9}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="RaftcacheReplicasMissing", job="raftcache-a"}', value: 1}
      - {expr: *firing, eval_time: 7m, exp_samples: []}

  - name: one replica stands still, and one is only scraped earlier
    interval: 1m
    input_series:
      - {series: 'raftcache_shard_applied_index{job="raftcache-a", instance="a1", shard="0"}', values: 0x70}
      - {series: 'raftcache_shard_applied_index{job="raftcache-a", instance="a2", shard="0"}', values: 5000+9000x20}
      - {series: 'raftcache_shard_applied_index{job="raftcache-a", instance="a3", shard="0"}', values: 0+9000x20}
      - {series: 'raftcache_shard_applied_index{job="raftcache-b", instance="b1", shard="0"}', values: 7x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 11m, exp_samples: []}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="RaftcacheReplicaLagging", job="raftcache-a", instance="a1"}', value: 1}

  - name: elections go on, and a rolling restart ends
    interval: 1m
    input_series:
      - {series: 'raftcache_shard_leader_changes_total{job="raftcache-a", instance="a1", shard="0"}', values: 0+1x70}
      - {series: 'raftcache_shard_leader_changes_total{job="raftcache-b", instance="b1", shard="0"}', values: 1+1x5 6x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RaftcacheLeaderChurn", job="raftcache-a"}', value: 1}

  - name: alarms alert once for a cluster, until they end
    interval: 1m
    input_series:
      - {series: 'raftcache_alarms_active{job="raftcache-a", instance="a1", kind="majority_lost"}', values: 0 1x6 0}
      - {series: 'raftcache_alarms_active{job="raftcache-a", instance="a2", kind="majority_lost"}', values: 0 1x6 0}
      - {series: 'raftcache_alarms_active{job="raftcache-a", instance="a1", kind="digest_differs"}', values: 0 1x6 0}
      - {series: 'raftcache_alarms_active{job="raftcache-a", instance="a1", kind="move_stalled"}', values: 0 1x6 0}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="RaftcacheMajorityLost", job="raftcache-a"}', value: 1}
          - {labels: '{alertname="RaftcacheDigestDiffers", job="raftcache-a"}', value: 1}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="RaftcacheMajorityLost", job="raftcache-a"}', value: 1}
          - {labels: '{alertname="RaftcacheDigestDiffers", job="raftcache-a"}', value: 1}
          - {labels: '{alertname="RaftcacheSlotMoveStuck", job="raftcache-a"}', value: 1}
      - {expr: *firing, eval_time: 8m, exp_samples: []}

  - name: a shard stays closed after its alarm was acknowledged
    interval: 1m
    input_series:
      - {series: 'raftcache_alarms_active{job="raftcache-a", instance="a1", kind="majority_lost"}', values: 1 0 0}
      - {series: 'raftcache_cluster_closed_shards{job="raftcache-a", instance="a1"}', values: 1 1 0}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="RaftcacheMajorityLost", job="raftcache-a"}', value: 1}
      - {expr: *firing, eval_time: 2m, exp_samples: []}

  - name: one node keeps refusing writes, and another does so briefly
    interval: 1m
    input_series:
      - {series: 'raftcache_alarms_active{job="raftcache-a", instance="a1", kind="writes_refused"}', values: 0 1x3 0}
      - {series: 'raftcache_alarms_active{job="raftcache-a", instance="a2", kind="writes_refused"}', values: 0 0 1 1 0 0}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="RaftcacheWritesRefused", job="raftcache-a", instance="a1", kind="writes_refused"}', value: 1}
      - {expr: *firing, eval_time: 5m, exp_samples: []}

  - name: a transaction waits for a shard
    interval: 1m
    input_series:
      - {series: 'raftcache_alarms_active{job="raftcache-a", instance="a1", kind="transactions_blocked"}', values: 0 1 1 0}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="RaftcacheTransactionsBlocked", job="raftcache-a"}', value: 1}
      - {expr: *firing, eval_time: 3m, exp_samples: []}

  - name: a node is slow
    interval: 1m
    input_series:
      - {series: 'raftcache_alarms_active{job="raftcache-a", instance="a1", kind="node_slow"}', values: 0 1 1 0}
    promql_expr_test:
      - {expr: *firing, eval_time: 1m, exp_samples: []}
      - expr: *firing
        eval_time: 2m
        exp_samples:
          - {labels: '{alertname="RaftcacheNodeSlow", job="raftcache-a", instance="a1", kind="node_slow"}', value: 1}
      - {expr: *firing, eval_time: 3m, exp_samples: []}

  - name: a log entry kills a node
    interval: 1m
    input_series:
      - {series: 'raftcache_fatal_entries{job="raftcache-a", instance="a1"}', values: 0 1 0}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="RaftcacheFatalEntry", job="raftcache-a", instance="a1"}', value: 1}
      - {expr: *firing, eval_time: 2m, exp_samples: []}

  - name: bugs without an alarm
    interval: 1m
    input_series:
      - {series: 'raftcache_alarms_active{job="raftcache-a", instance="a1", kind="digest_differs"}', values: 0x70}
      - {series: 'raftcache_digest_mismatches_total{job="raftcache-a", instance="a1"}', values: 0 1x20}
      - {series: 'raftcache_task_panics_total{job="raftcache-a", instance="a1"}', values: 0 1x20}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="RaftcacheDigestDiffers", job="raftcache-a"}', value: 1}
          - {labels: '{alertname="RaftcacheTaskPanicked", job="raftcache-a", instance="a1"}', value: 1}
      - {expr: *firing, eval_time: 17m, exp_samples: []}

  - name: one move is stuck, and one ends
    interval: 1m
    input_series:
      - {series: 'raftcache_shard_replica_moving{job="raftcache-a", instance="a1", shard="0"}', values: 1x70}
      - {series: 'raftcache_shard_replica_moving{job="raftcache-a", instance="a1", shard="1"}', values: 1x20 0x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 29m, exp_samples: []}
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="RaftcacheReplicaMoveStuck", job="raftcache-a", shard="0"}', value: 1}

  - name: node 2 is cut off, and node 3 is down
    interval: 1m
    input_series:
      - {series: 'raftcache_peer_probe_failures_total{job="raftcache-a", instance="a1", peer="2"}', values: 0+40x70}
      - {series: 'raftcache_peer_probe_failures_total{job="raftcache-a", instance="a1", peer="3"}', values: 0+40x70}
      - {series: 'raftcache_node_info{job="raftcache-a", instance="a2", node_id="2"}', values: 1x70}
      - {series: 'raftcache_node_info{job="raftcache-b", instance="b3", node_id="3"}', values: 1x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: []}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="RaftcachePeerUnreachable", job="raftcache-a", peer="2"}', value: 1}

  - name: a slow disk and a slow link
    interval: 1m
    input_series:
      - {series: 'raftcache_wal_flush_seconds_bucket{job="raftcache-a", instance="a1", le="0.1"}', values: 0+980x70}
      - {series: 'raftcache_wal_flush_seconds_bucket{job="raftcache-a", instance="a1", le="1"}', values: 0+1000x70}
      - {series: 'raftcache_wal_flush_seconds_bucket{job="raftcache-a", instance="a1", le="+Inf"}', values: 0+1000x70}
      - {series: 'raftcache_wal_flush_seconds_bucket{job="raftcache-a", instance="a2", le="0.1"}', values: 0+995x70}
      - {series: 'raftcache_wal_flush_seconds_bucket{job="raftcache-a", instance="a2", le="1"}', values: 0+1000x70}
      - {series: 'raftcache_wal_flush_seconds_bucket{job="raftcache-a", instance="a2", le="+Inf"}', values: 0+1000x70}
      - {series: 'raftcache_peer_round_trip_seconds_bucket{job="raftcache-a", instance="a1", peer="2", le="0.1"}', values: 0+800x70}
      - {series: 'raftcache_peer_round_trip_seconds_bucket{job="raftcache-a", instance="a1", peer="2", le="1"}', values: 0+1000x70}
      - {series: 'raftcache_peer_round_trip_seconds_bucket{job="raftcache-a", instance="a1", peer="2", le="+Inf"}', values: 0+1000x70}
      - {series: 'raftcache_peer_round_trip_seconds_bucket{job="raftcache-a", instance="a2", peer="1", le="0.1"}', values: 0+950x70}
      - {series: 'raftcache_peer_round_trip_seconds_bucket{job="raftcache-a", instance="a2", peer="1", le="1"}', values: 0+1000x70}
      - {series: 'raftcache_peer_round_trip_seconds_bucket{job="raftcache-a", instance="a2", peer="1", le="+Inf"}', values: 0+1000x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="RaftcacheDiskSlow", job="raftcache-a", instance="a1"}', value: 1}
          - {labels: '{alertname="RaftcachePeerSlow", job="raftcache-a", instance="a1"}', value: 1}

  - name: slow requests, and callers that wait for a fill
    interval: 1m
    input_series:
      - {series: 'raftcache_request_duration_seconds_bucket{job="raftcache-a", instance="a1", operation="set", le="0.1"}', values: 0+980x70}
      - {series: 'raftcache_request_duration_seconds_bucket{job="raftcache-a", instance="a1", operation="set", le="1"}', values: 0+1000x70}
      - {series: 'raftcache_request_duration_seconds_bucket{job="raftcache-a", instance="a1", operation="set", le="+Inf"}', values: 0+1000x70}
      - {series: 'raftcache_request_duration_seconds_bucket{job="raftcache-a", instance="a2", operation="set", le="0.1"}', values: 0+995x70}
      - {series: 'raftcache_request_duration_seconds_bucket{job="raftcache-a", instance="a2", operation="set", le="1"}', values: 0+1000x70}
      - {series: 'raftcache_request_duration_seconds_bucket{job="raftcache-a", instance="a2", operation="set", le="+Inf"}', values: 0+1000x70}
      - {series: 'raftcache_request_duration_seconds_bucket{job="raftcache-a", instance="a2", operation="get_or_fill", le="0.1"}', values: 0+0x70}
      - {series: 'raftcache_request_duration_seconds_bucket{job="raftcache-a", instance="a2", operation="get_or_fill", le="1"}', values: 0+1000x70}
      - {series: 'raftcache_request_duration_seconds_bucket{job="raftcache-a", instance="a2", operation="get_or_fill", le="+Inf"}', values: 0+1000x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="RaftcacheHighLatency", job="raftcache-a", instance="a1"}', value: 1}

  - name: failed and refused requests, client errors and a burst
    interval: 1m
    input_series:
      - {series: 'raftcache_request_duration_seconds_count{job="raftcache-a", instance="a1", outcome="ok"}', values: 0+980x70}
      - {series: 'raftcache_request_duration_seconds_count{job="raftcache-a", instance="a1", outcome="unknown"}', values: 0+20x70}
      - {series: 'raftcache_request_duration_seconds_count{job="raftcache-b", instance="b1", outcome="rejected"}', values: 0+995x70}
      - {series: 'raftcache_request_duration_seconds_count{job="raftcache-b", instance="b1", outcome="unknown"}', values: 0+5x70}
      - {series: 'raftcache_requests_refused_total{job="raftcache-a", instance="a1", limit="memory"}', values: 0+60x70}
      - {series: 'raftcache_requests_refused_total{job="raftcache-b", instance="b1", limit="memory"}', values: 0 9000x9}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: []}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="RaftcacheRequestsFailing", job="raftcache-a"}', value: 1}
          - {labels: '{alertname="RaftcacheRequestsRefused", job="raftcache-a", instance="a1", limit="memory"}', value: 1}

  - name: clients wait for long, and for one burst
    interval: 1m
    input_series:
      - {series: 'raftcache_requests_waiting{job="raftcache-a", instance="a1"}', values: 0 40x9}
      - {series: 'raftcache_requests_waiting{job="raftcache-a", instance="a2"}', values: 0 900 900 0x7}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="RaftcacheClientsWait", job="raftcache-a", instance="a1"}', value: 1}

  - name: one pop that was not put back
    interval: 1m
    input_series:
      - {series: 'raftcache_unconfirmed_pops_total{job="raftcache-a", instance="a1", result="failed"}', values: 0 0 1x30}
      - {series: 'raftcache_unconfirmed_pops_total{job="raftcache-b", instance="b1", result="put_back"}', values: 0 0 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="RaftcachePopsLost", job="raftcache-a"}', value: 1}
      - {expr: *firing, eval_time: 20m, exp_samples: []}

  - name: one oversized request
    interval: 1m
    input_series:
      - {series: 'raftcache_oversized_requests_total{job="raftcache-a", instance="a1", limit="limits.value_max"}', values: 0 0 1x30}
      - {series: 'raftcache_oversized_requests_total{job="raftcache-a", instance="a1", limit="limits.key_max"}', values: 0x32}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="RaftcacheOversizedRequests", job="raftcache-a", limit="limits.value_max"}', value: 1}
      - {expr: *firing, eval_time: 20m, exp_samples: []}

  - name: a low hit ratio, a good one, and an idle cluster
    interval: 1m
    input_series:
      - {series: 'raftcache_cache_hits_total{job="raftcache-a", instance="a1"}', values: 0+4000x70}
      - {series: 'raftcache_cache_misses_total{job="raftcache-a", instance="a1"}', values: 0+6000x70}
      - {series: 'raftcache_cache_hits_total{job="raftcache-b", instance="b1"}', values: 0+6000x70}
      - {series: 'raftcache_cache_misses_total{job="raftcache-b", instance="b1"}', values: 0+4000x70}
      - {series: 'raftcache_cache_hits_total{job="raftcache-c", instance="c1"}', values: 0+0x70}
      - {series: 'raftcache_cache_misses_total{job="raftcache-c", instance="c1"}', values: 0+60x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 30m, exp_samples: []}
      - expr: *firing
        eval_time: 32m
        exp_samples:
          - {labels: '{alertname="RaftcacheLowHitRatio", job="raftcache-a"}', value: 1}

  - name: the same evictions in a small and a large cache
    interval: 1m
    input_series:
      - {series: 'raftcache_cache_leader_evictions_total{job="raftcache-a", instance="a1"}', values: 0+100x70}
      - {series: 'raftcache_shard_keys{job="raftcache-a", instance="a1", shard="0"}', values: 5000x70}
      - {series: 'raftcache_shard_keys{job="raftcache-a", instance="a2", shard="0"}', values: 5000x70}
      - {series: 'raftcache_cache_leader_evictions_total{job="raftcache-b", instance="b1"}', values: 0+100x70}
      - {series: 'raftcache_shard_keys{job="raftcache-b", instance="b1", shard="0"}', values: 7000x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - expr: *firing
        eval_time: 21m
        exp_samples:
          - {labels: '{alertname="RaftcacheHighEvictionRate", job="raftcache-a"}', value: 1}

  - name: kept keys count against the whole node, and only under the policy that keeps them
    interval: 1m
    input_series:
      - {series: 'raftcache_shard_kept_bytes{job="raftcache-a", instance="a1", shard="0"}', values: 80x70}
      - {series: 'raftcache_shard_max_bytes{job="raftcache-a", instance="a1", shard="0"}', values: 90x70}
      - {series: 'raftcache_shard_max_bytes{job="raftcache-a", instance="a1", shard="1"}', values: 10x70}
      - {series: 'raftcache_cluster_eviction_info{job="raftcache-a", instance="a1", policy="volatile-cache-lru"}', values: 1x70}
      - {series: 'raftcache_shard_kept_bytes{job="raftcache-b", instance="b1", shard="0"}', values: 70x70}
      - {series: 'raftcache_shard_max_bytes{job="raftcache-b", instance="b1", shard="0"}', values: 90x70}
      - {series: 'raftcache_shard_max_bytes{job="raftcache-b", instance="b1", shard="1"}', values: 10x70}
      - {series: 'raftcache_cluster_eviction_info{job="raftcache-b", instance="b1", policy="volatile-cache-lru"}', values: 1x70}
      - {series: 'raftcache_shard_kept_bytes{job="raftcache-c", instance="c1", shard="0"}', values: 80x70}
      - {series: 'raftcache_shard_max_bytes{job="raftcache-c", instance="c1", shard="0"}', values: 90x70}
      - {series: 'raftcache_shard_max_bytes{job="raftcache-c", instance="c1", shard="1"}', values: 10x70}
      - {series: 'raftcache_cluster_eviction_info{job="raftcache-c", instance="c1", policy="lru"}', values: 1x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="RaftcacheKeptKeysFillCache", job="raftcache-a", instance="a1"}', value: 1}

  - name: flags of a node
    interval: 1m
    input_series:
      - {series: 'raftcache_storage_stalled{job="raftcache-a", instance="a1"}', values: 0x5 1x9}
      - {series: 'raftcache_storage_low{job="raftcache-a", instance="a1"}', values: 0x5 1x9}
      - {series: 'raftcache_clock_wrong{job="raftcache-a", instance="a1"}', values: 0x5 1x9}
      - {series: 'raftcache_wall_time_unknown{job="raftcache-a", instance="a1"}', values: 0x5 1x9}
      - {series: 'raftcache_tls_reload_failing{job="raftcache-a", instance="a1"}', values: 0x5 1x9}
      - {series: 'raftcache_node_ready{job="raftcache-a", instance="a1"}', values: 1x70}
      - {series: 'raftcache_controller_has_quorum{job="raftcache-a", instance="a1"}', values: 1x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 6m, exp_samples: []}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="RaftcacheDiskFailed", job="raftcache-a", instance="a1"}', value: 1}
          - {labels: '{alertname="RaftcacheDiskLow", job="raftcache-a", instance="a1"}', value: 1}
          - {labels: '{alertname="RaftcacheClockWrong", job="raftcache-a", instance="a1"}', value: 1}
          - {labels: '{alertname="RaftcacheClocksDisagree", job="raftcache-a"}', value: 1}
          - {labels: '{alertname="RaftcacheCertificateReloadFailing", job="raftcache-a", instance="a1"}', value: 1}

  - name: disks with 3 and 30 hours left
    interval: 1m
    input_series:
      - {series: 'raftcache_storage_free_bytes{job="raftcache-a", instance="a1"}', values: 1800-10x70}
      - {series: 'raftcache_storage_free_bytes{job="raftcache-a", instance="a2"}', values: 1800-1x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 60m, exp_samples: []}
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="RaftcacheDiskFillingUp", job="raftcache-a", instance="a1"}', value: 1}

  - name: memory and file descriptors cross their thresholds
    interval: 1m
    input_series:
      - {series: 'raftcache_budget_used_bytes{job="raftcache-a", instance="a1", budget="process"}', values: 89x10 91x20}
      - {series: 'raftcache_budget_max_bytes{job="raftcache-a", instance="a1", budget="process"}', values: 100x70}
      - {series: 'process_open_fds{job="raftcache-a", instance="a1"}', values: 79x10 81x20}
      - {series: 'process_max_fds{job="raftcache-a", instance="a1"}', values: 100x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - expr: *firing
        eval_time: 21m
        exp_samples:
          - {labels: '{alertname="RaftcacheMemoryHigh", job="raftcache-a", instance="a1", budget="process"}', value: 1}
          - {labels: '{alertname="RaftcacheFileDescriptorsLow", job="raftcache-a", instance="a1"}', value: 1}

  - name: a key that two nodes list for reads, and a burst of writes
    interval: 1m
    input_series:
      - {series: 'raftcache_hot_keys{job="raftcache-a", instance="a1", access="read"}', values: 1x12}
      - {series: 'raftcache_hot_keys{job="raftcache-a", instance="a2", access="read"}', values: 1x12}
      - {series: 'raftcache_hot_keys{job="raftcache-a", instance="a1", access="write"}', values: 0x8 1x3}
    promql_expr_test:
      - {expr: *firing, eval_time: 9m, exp_samples: []}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="RaftcacheHotKey", job="raftcache-a", access="read"}', value: 1}

  - name: certificates with 10 days, 1 day and 15 days left
    interval: 1m
    input_series:
      - {series: 'raftcache_tls_expiry_timestamp_seconds{job="raftcache-a", instance="a1", file="cert"}', values: 864300x70}
      - {series: 'raftcache_tls_expiry_timestamp_seconds{job="raftcache-a", instance="a2", file="cert"}', values: 86700x70}
      - {series: 'raftcache_tls_expiry_timestamp_seconds{job="raftcache-a", instance="a3", file="cert"}', values: 1296300x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
    alert_rule_test:
      - alertname: RaftcacheCertificateExpiring
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: raftcache-a, instance: a1, file: cert, severity: warning}
            exp_annotations:
              summary: A certificate expires within 14 days.
              description: 'tls.cert of a1 of raftcache-a expires in 10d 0h 0m 0s.'
              runbook_url: docs/operate/runbook.md#raftcachecertificateexpiring
          - exp_labels: {job: raftcache-a, instance: a2, file: cert, severity: critical}
            exp_annotations:
              summary: A certificate expires within 2 days, or has expired.
              description: 'tls.cert of a2 of raftcache-a has 1d 0h 0m 0s left.'
              runbook_url: docs/operate/runbook.md#raftcachecertificateexpiring

  - name: certificates of 24 hours with 8 hours, 4 hours and 1 hour left
    interval: 1m
    input_series:
      - {series: 'raftcache_tls_expiry_timestamp_seconds{job="raftcache-a", instance="a1", file="cert"}', values: 29100x70}
      - {series: 'raftcache_tls_lifetime_seconds{job="raftcache-a", instance="a1", file="cert"}', values: 86400x70}
      - {series: 'raftcache_tls_expiry_timestamp_seconds{job="raftcache-a", instance="a2", file="cert"}', values: 14700x70}
      - {series: 'raftcache_tls_lifetime_seconds{job="raftcache-a", instance="a2", file="cert"}', values: 86400x70}
      - {series: 'raftcache_tls_expiry_timestamp_seconds{job="raftcache-a", instance="a3", file="cert"}', values: 3900x70}
      - {series: 'raftcache_tls_lifetime_seconds{job="raftcache-a", instance="a3", file="cert"}', values: 86400x70}
    promql_expr_test:
      - expr: count by (instance, severity) (ALERTS{alertname="RaftcacheCertificateExpiring", alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{instance="a2", severity="warning"}', value: 1}
          - {labels: '{instance="a3", severity="critical"}', value: 1}

  - name: a follower lags, and then halts
    interval: 1m
    input_series:
      - {series: 'raftcache_follow_shards{job="raftcache-a", instance="a1", state="connecting"}', values: 1x20}
      - {series: 'raftcache_follow_lag_seconds{job="raftcache-a", instance="a1", shard="0"}', values: 0.3 60 120 180 stale}
      - {series: 'raftcache_alarms_active{job="raftcache-a", instance="a1", kind="source_lost"}', values: 0x3 1x16}
      - {series: 'raftcache_follow_shards{job="raftcache-b", instance="b1", state="streaming"}', values: 1x20}
      - {series: 'raftcache_follow_lag_seconds{job="raftcache-b", instance="b1", shard="0"}', values: 0.3x20}
      - {series: 'raftcache_follow_shards{job="raftcache-c", instance="c1", state="streaming"}', values: 0x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 2m, exp_samples: []}
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="RaftcacheFollowerLagging", job="raftcache-a"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="RaftcacheFollowerNotCaughtUp", job="raftcache-a"}', value: 1}
          - {labels: '{alertname="RaftcacheSourceLost", job="raftcache-a"}', value: 1}

  - name: a tier fills and fails; one failed write and a node without a tier are quiet
    interval: 1m
    input_series:
      - {series: 'raftcache_tier_live_bytes{job="raftcache-a", instance="a1"}', values: 80x20}
      - {series: 'raftcache_tier_file_max_bytes{job="raftcache-a", instance="a1"}', values: 100x20}
      - {series: 'raftcache_tier_write_errors_total{job="raftcache-a", instance="a1"}', values: 0x5 600+600x14}
      - {series: 'raftcache_tier_read_errors_total{job="raftcache-a", instance="a1"}', values: 0x9 1x10}
      - {series: 'raftcache_tier_write_errors_total{job="raftcache-a", instance="a2"}', values: 0 1x19}
      - {series: 'raftcache_tier_live_bytes{job="raftcache-a", instance="a3"}', values: 0x20}
      - {series: 'raftcache_tier_file_max_bytes{job="raftcache-a", instance="a3"}', values: 0x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m, exp_samples: []}
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="RaftcacheTierNearlyFull", job="raftcache-a", instance="a1"}', value: 1}
          - {labels: '{alertname="RaftcacheTierReadFailed", job="raftcache-a", instance="a1"}', value: 1}
          - {labels: '{alertname="RaftcacheTierWritesFailing", job="raftcache-a", instance="a1"}', value: 1}

  - name: a continuous backup stops and resumes; an isolated node and a short lag are quiet
    interval: 1m
    input_series:
      - {series: 'raftcache_backup_lag_seconds{job="raftcache-a", instance="a1"}', values: 3 63+60x6 3x2}
      - {series: 'raftcache_backup_lag_seconds{job="raftcache-a", instance="a2"}', values: 3+60x10}
      - {series: 'raftcache_backup_lag_seconds{job="raftcache-b", instance="b1"}', values: 60 63+60x3 60x5}
      - {series: 'raftcache_backup_lag_seconds{job="raftcache-b", instance="b2"}', values: 63+60x10}
    promql_expr_test:
      - {expr: *firing, eval_time: 5m, exp_samples: []}
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="RaftcacheBackupLags", job="raftcache-a"}', value: 1}
      - {expr: *firing, eval_time: 8m, exp_samples: []}
