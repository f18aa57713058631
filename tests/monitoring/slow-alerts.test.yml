# Alerts that wait for a day. An evaluation each minute would make their tests slow.
rule_files: [../../deploy/prometheus/alerts.yml]
evaluation_interval: 1h

tests:
  - name: mixed versions, then a pending upgrade
    interval: 1h
    input_series:
      - {series: 'raftcache_build_info{job="raftcache-a", instance="a1", version="1"}', values: 1x12}
      - {series: 'raftcache_build_info{job="raftcache-a", instance="a2", version="2"}', values: 1x24}
      - {series: 'raftcache_upgrade_pending{job="raftcache-a", instance="a2"}', values: 0x11 1x12}
      - {series: 'raftcache_build_info{job="raftcache-b", instance="b1", version="1"}', values: 1x24}
    promql_expr_test:
      - expr: &firing sum without (alertstate, severity) (ALERTS{alertstate="firing"})
        eval_time: 1380m
        exp_samples: []
      - expr: *firing
        eval_time: 1440m
        exp_samples:
          - {labels: '{alertname="RaftcacheUpgradeUnfinished", job="raftcache-a"}', value: 1}

  - name: a missed backup, then a new one that an isolated node does not see
    interval: 1h
    input_series:
      - {series: 'raftcache_backup_age_seconds{job="raftcache-a", instance="a1"}', values: 0+3600x28 60}
      - {series: 'raftcache_backup_age_seconds{job="raftcache-a", instance="a2"}', values: 0+3600x29}
      - {series: 'raftcache_backup_age_seconds{job="raftcache-b", instance="b1"}', values: 0+3600x24 0+3600x4}
    promql_expr_test:
      - expr: *firing
        eval_time: 27h
        exp_samples: []
      - expr: *firing
        eval_time: 28h
        exp_samples:
          - {labels: '{alertname="RaftcacheBackupOld", job="raftcache-a"}', value: 1}
      - expr: *firing
        eval_time: 29h
        exp_samples: []

  - name: a late first backup, beside a cluster that has one
    interval: 1h
    input_series:
      - {series: 'raftcache_cluster_level{job="raftcache-a", instance="a1"}', values: 6x27}
      - {series: 'raftcache_cluster_level{job="raftcache-a", instance="a2"}', values: 6x27}
      - {series: 'raftcache_backup_age_seconds{job="raftcache-a", instance="a1"}', values: _x27 60}
      - {series: 'raftcache_cluster_level{job="raftcache-b", instance="b1"}', values: 6x27}
      - {series: 'raftcache_backup_age_seconds{job="raftcache-b", instance="b1"}', values: 60x27}
    promql_expr_test:
      - expr: *firing
        eval_time: 25h
        exp_samples: []
      - expr: *firing
        eval_time: 26h
        exp_samples:
          - {labels: '{alertname="RaftcacheBackupMissing", job="raftcache-a"}', value: 1}
      - expr: *firing
        eval_time: 27h
        exp_samples: []
