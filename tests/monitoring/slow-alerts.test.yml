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
