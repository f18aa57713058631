# Alerts for raftcache. Each cluster is one job whose name contains "raftcache".
# docs/operate/monitoring.md explains how to load and extend them.
groups:
  - name: raftcache-availability
    rules:
      - alert: RaftcacheNodeDown
        expr: up{job=~".*raftcache.*"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: A node is down.
          description: 'Prometheus cannot scrape {{ $labels.instance }} of {{ $labels.job }}.'
          runbook_url: docs/operate/runbook.md#raftcachenodedown

      # Service discovery drops a deleted pod, so `up` does not show it.
      - alert: RaftcacheNodesMissing
        expr: |
          max by (job) (sum without (state) (raftcache_cluster_nodes{job=~".*raftcache.*"}))
          - count by (job) (up{job=~".*raftcache.*"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The cluster has nodes that are no scrape targets.
          description: 'Nodes of {{ $labels.job }} that Prometheus does not know: {{ $value }}.'
          runbook_url: docs/operate/runbook.md#raftcachenodesmissing

      # The range keeps a cluster known for an hour after all its targets have disappeared.
      - alert: RaftcacheClusterDown
        expr: |
          max by (job) (max_over_time(up{job=~".*raftcache.*"}[1h]))
          unless on (job) up{job=~".*raftcache.*"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: No node of the cluster answers.
          description: 'Prometheus can scrape no node of {{ $labels.job }}.'
          runbook_url: docs/operate/runbook.md#raftcacheclusterdown

      - alert: RaftcacheNodeNotReady
        expr: raftcache_node_ready{job=~".*raftcache.*"} == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A node is not ready.
          description: '{{ $labels.instance }} of {{ $labels.job }} is not ready.'
          runbook_url: docs/operate/runbook.md#raftcachenodenotready

      - alert: RaftcacheNodeRestarting
        expr: changes(process_start_time_seconds{job=~".*raftcache.*"}[30m]) >= 3
        labels:
          severity: warning
        annotations:
          summary: A node restarts again and again.
          description: '{{ $labels.instance }} of {{ $labels.job }} restarted {{ $value }} times in 30 minutes.'
          runbook_url: docs/operate/runbook.md#raftcachenoderestarting

      # Every node reports the generation of every shard, so this also finds a shard whose replicas are all down.
      - alert: RaftcacheNoQuorum
        expr: |
          count by (job) (
            max by (job, shard) (raftcache_shard_generation{job=~".*raftcache.*"} unless raftcache_shard_slots{job=~".*raftcache.*"} == 0)
            unless on (job, shard) raftcache_shard_has_quorum{job=~".*raftcache.*"} == 1
          )
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: Shards have no quorum and refuse requests.
          description: 'Shards of {{ $labels.job }} without a quorum: {{ $value }}.'
          runbook_url: docs/operate/runbook.md#raftcachenoquorum

      - alert: RaftcacheControllerNoQuorum
        expr: |
          count by (job) (raftcache_node_ready{job=~".*raftcache.*"})
          unless on (job) raftcache_controller_has_quorum{job=~".*raftcache.*"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The controller has no quorum.
          description: '{{ $labels.job }} cannot replace replicas, move slots or change users.'
          runbook_url: docs/operate/runbook.md#raftcachecontrollernoquorum

  - name: raftcache-replication
    rules:
      - alert: RaftcacheReplicasMissing
        expr: |
          count by (job) (
            max by (job, shard) (raftcache_shard_replicas_wanted{job=~".*raftcache.*"})
            unless
            max by (job, shard) (raftcache_shard_replicas_wanted{job=~".*raftcache.*"})
            <= count by (job, shard) (raftcache_shard_has_quorum{job=~".*raftcache.*"} == 1 unless raftcache_shard_voter{job=~".*raftcache.*"} == 0)
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Shards have fewer working replicas than configured.
          description: 'Shards of {{ $labels.job }} that lack a replica: {{ $value }}.'
          runbook_url: docs/operate/runbook.md#raftcachereplicasmissing

      # Nodes are scraped at different times, so current indexes cannot be compared.
      - alert: RaftcacheReplicaLagging
        expr: |
          count by (job, instance) (
            raftcache_shard_applied_index{job=~".*raftcache.*"}
            < on (job, shard) group_left ()
            max by (job, shard) (raftcache_shard_applied_index{job=~".*raftcache.*"} offset 2m)
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Replicas are far behind their leaders.
          description: 'Replicas on {{ $labels.instance }} of {{ $labels.job }} that are over 2 minutes behind: {{ $value }}.'
          runbook_url: docs/operate/runbook.md#raftcachereplicalagging

      # The threshold leaves room for the transfers of a rolling restart.
      - alert: RaftcacheLeaderChurn
        expr: |
          max by (job) (
            increase(raftcache_shard_leader_changes_total{job=~".*raftcache.*"}[15m])
            or increase(raftcache_controller_leader_changes_total{job=~".*raftcache.*"}[15m])
          ) > 8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Leaders change often.
          description: 'A Raft group of {{ $labels.job }} changed its leader {{ $value | printf "%.0f" }} times in 15 minutes.'
          runbook_url: docs/operate/runbook.md#raftcacheleaderchurn

      - alert: RaftcacheMajorityLost
        expr: |
          max by (job) (
            raftcache_alarms_active{job=~".*raftcache.*", kind="majority_lost"}
            or raftcache_cluster_closed_shards{job=~".*raftcache.*"}
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: Shards have lost their majority.
          description: 'Shards of {{ $labels.job }} that lost the logs of a majority: {{ $value }}.'
          runbook_url: docs/operate/runbook.md#raftcachemajoritylost

      - alert: RaftcacheDigestDiffers
        expr: |
          max by (job) (
            raftcache_alarms_active{job=~".*raftcache.*", kind="digest_differs"}
            or increase(raftcache_digest_mismatches_total{job=~".*raftcache.*"}[15m])
          ) > 0
        labels:
          severity: critical
        annotations:
          summary: A replica holds wrong data.
          description: 'A replica of {{ $labels.job }} is corrupt or differs from its leader.'
          runbook_url: docs/operate/runbook.md#raftcachedigestdiffers

      - alert: RaftcacheFatalEntry
        expr: raftcache_fatal_entries{job=~".*raftcache.*"} > 0
        labels:
          severity: critical
        annotations:
          summary: A log entry kills a node.
          description: '{{ $labels.instance }} of {{ $labels.job }} runs without a replica whose log it cannot apply.'
          runbook_url: docs/operate/runbook.md#raftcachefatalentry

      - alert: RaftcacheTransactionsBlocked
        expr: max by (job) (raftcache_alarms_active{job=~".*raftcache.*", kind="transactions_blocked"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A transaction keeps slots locked.
          description: 'A transaction over several shards of {{ $labels.job }} waits for a shard that does not answer.'
          runbook_url: docs/operate/runbook.md#raftcachetransactionsblocked

      - alert: RaftcacheSlotMoveStuck
        expr: max by (job) (raftcache_alarms_active{job=~".*raftcache.*", kind="move_stalled"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A slot migration is stuck.
          description: 'No slot of {{ $labels.job }} arrives at its new shard.'
          runbook_url: docs/operate/runbook.md#raftcacheslotmovestuck

      - alert: RaftcacheReplicaMoveStuck
        expr: max by (job, shard) (raftcache_shard_replica_moving{job=~".*raftcache.*"}) == 1
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: A replica move does not finish.
          description: 'Shard {{ $labels.shard }} of {{ $labels.job }} has been moving a replica for over 30 minutes.'
          runbook_url: docs/operate/runbook.md#raftcachereplicamovestuck

      - alert: RaftcachePeerUnreachable
        expr: |
          count by (job, peer) (
            rate(raftcache_peer_probe_failures_total{job=~".*raftcache.*"}[2m]) > 0.1
            and on (job, peer) label_replace(raftcache_node_info{job=~".*raftcache.*"}, "peer", "$1", "node_id", "(.*)")
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Nodes cannot reach a running peer.
          description: 'Node {{ $labels.peer }} of {{ $labels.job }} runs, but {{ $value }} of its peers cannot reach it.'
          runbook_url: docs/operate/runbook.md#raftcachepeerunreachable

      - alert: RaftcachePeerSlow
        expr: |
          max by (job, instance) (
            histogram_quantile(0.9, rate(raftcache_peer_round_trip_seconds_bucket{job=~".*raftcache.*"}[5m]))
          ) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Round trips between nodes are slow.
          description: 'The p90 round trip from {{ $labels.instance }} of {{ $labels.job }} to a peer is {{ $value | humanizeDuration }}.'
          runbook_url: docs/operate/runbook.md#raftcachepeerslow

  - name: raftcache-requests
    rules:
      # The excluded operations wait for another client or visit all shards.
      - alert: RaftcacheHighLatency
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (
            rate(raftcache_request_duration_seconds_bucket{job=~".*raftcache.*", operation!~"get_or_fill|scan|flush"}[5m])
          )) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Requests are slow.
          description: 'The p99 latency of {{ $labels.instance }} of {{ $labels.job }} is {{ $value | humanizeDuration }}.'
          runbook_url: docs/operate/runbook.md#raftcachehighlatency

      # The outcome `rejected` includes the clients' own mistakes. Other alerts cover quorum and overload.
      - alert: RaftcacheRequestsFailing
        expr: |
          sum by (job) (rate(raftcache_request_duration_seconds_count{job=~".*raftcache.*", outcome="unknown"}[2m]))
          / sum by (job) (rate(raftcache_request_duration_seconds_count{job=~".*raftcache.*"}[2m])) > 0.01
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: Requests end with an unknown outcome.
          description: '{{ $value | humanizePercentage }} of the requests to {{ $labels.job }} end with an unknown outcome.'
          runbook_url: docs/operate/runbook.md#raftcacherequestsfailing

      - alert: RaftcacheRequestsRefused
        expr: sum by (job, instance, limit) (rate(raftcache_requests_refused_total{job=~".*raftcache.*"}[2m])) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A node refuses requests at a limit.
          description: '{{ $labels.instance }} of {{ $labels.job }} refuses {{ $value | humanize }} requests a second at the limit {{ $labels.limit }}.'
          runbook_url: docs/operate/runbook.md#raftcacherequestsrefused

      # Redis clients get no errors from an overloaded node.
      - alert: RaftcacheClientsWait
        expr: raftcache_requests_waiting{job=~".*raftcache.*"} > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Redis clients wait for an overloaded node.
          description: '{{ $value }} requests wait at {{ $labels.instance }} of {{ $labels.job }}.'
          runbook_url: docs/operate/runbook.md#raftcacheclientswait

      - alert: RaftcachePopsLost
        expr: sum by (job) (increase(raftcache_unconfirmed_pops_total{job=~".*raftcache.*", result="failed"}[15m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Jobs may be lost.
          description: '{{ $labels.job }} could not put back the elements of pops that no node confirmed.'
          runbook_url: docs/operate/runbook.md#raftcachepopslost

      # One is enough: it fails again at each retry, and some client libraries hide the error.
      - alert: RaftcacheOversizedRequests
        expr: sum by (job, limit) (increase(raftcache_oversized_requests_total{job=~".*raftcache.*"}[15m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Requests exceed a size limit.
          description: '{{ $labels.job }} has refused requests above {{ $labels.limit }}.'
          runbook_url: docs/operate/runbook.md#raftcacheoversizedrequests

      # Below 10 reads a second the ratio says little.
      - alert: RaftcacheHotKey
        expr: max by (job, access) (raftcache_hot_keys{job=~".*raftcache.*"}) > 0
        for: 10m
        labels:
          severity: info
        annotations:
          summary: A key is hot.
          description: 'Keys of {{ $labels.job }} that are hot for {{ $labels.access }}s: {{ $value }}. raftcache hot-keys lists them.'
          runbook_url: docs/operate/runbook.md#raftcachehotkey

      - alert: RaftcacheLowHitRatio
        expr: |
          sum by (job) (rate(raftcache_cache_hits_total{job=~".*raftcache.*"}[10m]))
          / (sum by (job) (rate(raftcache_cache_hits_total{job=~".*raftcache.*"}[10m]) + rate(raftcache_cache_misses_total{job=~".*raftcache.*"}[10m])) > 10)
          < 0.5
        for: 30m
        labels:
          severity: info
        annotations:
          summary: Most reads miss.
          description: 'The hit ratio of {{ $labels.job }} is {{ $value | humanizePercentage }}.'
          runbook_url: docs/operate/runbook.md#raftcachelowhitratio

      # A full cache always evicts, so the rate counts relative to its size.
      - alert: RaftcacheHighEvictionRate
        expr: |
          3600 * sum by (job) (rate(raftcache_cache_leader_evictions_total{job=~".*raftcache.*"}[5m]))
          / (sum by (job) (max by (job, shard) (raftcache_shard_keys{job=~".*raftcache.*"})) > 0) > 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The cache evicts its whole content within an hour.
          description: '{{ $labels.job }} evicts {{ $value | humanizePercentage }} of its keys an hour.'
          runbook_url: docs/operate/runbook.md#raftcachehighevictionrate

      - alert: RaftcacheKeptKeysFillCache
        expr: |
          sum by (job, instance) (raftcache_shard_kept_bytes{job=~".*raftcache.*"})
          / sum by (job, instance) (raftcache_shard_max_bytes{job=~".*raftcache.*"}) > 0.75
          and on (job, instance) raftcache_cluster_eviction_info{job=~".*raftcache.*", policy="volatile-cache-lru"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Keys that are never evicted fill the cache.
          description: 'Kept keys take {{ $value | humanizePercentage }} of the cache on {{ $labels.instance }} of {{ $labels.job }}.'
          runbook_url: docs/operate/runbook.md#raftcachekeptkeysfillcache

  - name: raftcache-machine
    rules:
      - alert: RaftcacheDiskFailed
        expr: raftcache_storage_stalled{job=~".*raftcache.*"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A node cannot write to its disk.
          description: '{{ $labels.instance }} of {{ $labels.job }} has stopped its durable replicas.'
          runbook_url: docs/operate/runbook.md#raftcachediskfailed

      - alert: RaftcacheDiskLow
        expr: raftcache_storage_low{job=~".*raftcache.*"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A disk is nearly full.
          description: '{{ $labels.instance }} of {{ $labels.job }} has less free space than wal.reserve.'
          runbook_url: docs/operate/runbook.md#raftcachedisklow

      - alert: RaftcacheDiskFillingUp
        expr: predict_linear(raftcache_storage_free_bytes{job=~".*raftcache.*"}[1h], 4 * 3600) < 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A disk will soon be full.
          description: 'At the current rate, the disk of {{ $labels.instance }} of {{ $labels.job }} is full within 4 hours.'
          runbook_url: docs/operate/runbook.md#raftcachediskfillingup

      - alert: RaftcacheDiskSlow
        expr: histogram_quantile(0.99, rate(raftcache_wal_flush_seconds_bucket{job=~".*raftcache.*"}[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A disk is slow.
          description: 'The p99 flush of {{ $labels.instance }} of {{ $labels.job }} takes {{ $value | humanizeDuration }}.'
          runbook_url: docs/operate/runbook.md#raftcachediskslow

      - alert: RaftcacheMemoryHigh
        expr: |
          raftcache_budget_used_bytes{job=~".*raftcache.*", budget="process"}
          / (raftcache_budget_max_bytes{job=~".*raftcache.*", budget="process"} > 0) > 0.9
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A node will soon refuse writes for lack of memory.
          description: '{{ $labels.instance }} of {{ $labels.job }} uses {{ $value | humanizePercentage }} of memory.process_max.'
          runbook_url: docs/operate/runbook.md#raftcachememoryhigh

      - alert: RaftcacheNodeSlow
        expr: raftcache_alarms_active{job=~".*raftcache.*", kind="node_slow"} > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: A node is much slower than its peers.
          description: '{{ $labels.instance }} of {{ $labels.job }} has a slow or hung disk, or gets no CPU.'
          runbook_url: docs/operate/runbook.md#raftcachenodeslow

      - alert: RaftcacheWritesRefused
        expr: raftcache_alarms_active{job=~".*raftcache.*", kind="writes_refused"} > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: A node refuses writes that add data.
          description: 'The memory, the disk, the tier or a shard of {{ $labels.instance }} of {{ $labels.job }} is full.'
          runbook_url: docs/operate/runbook.md#raftcachewritesrefused

      - alert: RaftcacheFileDescriptorsLow
        expr: process_open_fds{job=~".*raftcache.*"} / (process_max_fds{job=~".*raftcache.*"} > 0) > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A node runs out of file descriptors.
          description: '{{ $labels.instance }} of {{ $labels.job }} uses {{ $value | humanizePercentage }} of its file descriptors.'
          runbook_url: docs/operate/runbook.md#raftcachefiledescriptorslow

      - alert: RaftcacheClockWrong
        expr: raftcache_clock_wrong{job=~".*raftcache.*"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The clock of a node is wrong.
          description: 'The clock of {{ $labels.instance }} of {{ $labels.job }} differs from the majority.'
          runbook_url: docs/operate/runbook.md#raftcacheclockwrong

      # A node that reaches no majority cannot compare clocks.
      - alert: RaftcacheClocksDisagree
        expr: max by (job) (raftcache_wall_time_unknown{job=~".*raftcache.*"} == 1 and raftcache_node_ready{job=~".*raftcache.*"} == 1)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: No majority of the clocks agrees.
          description: '{{ $labels.job }} refuses expiry at a timestamp.'
          runbook_url: docs/operate/runbook.md#raftcacheclocksdisagree

      - alert: RaftcacheTaskPanicked
        expr: increase(raftcache_task_panics_total{job=~".*raftcache.*"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: A node has hit a bug.
          description: 'A task of {{ $labels.instance }} of {{ $labels.job }} panicked.'
          runbook_url: docs/operate/runbook.md#raftcachetaskpanicked

  - name: raftcache-upkeep
    rules:
      # With `unless`, the limits in days also hold for a node that reports no lifetime.
      - alert: RaftcacheCertificateExpiring
        expr: |
          (
            raftcache_tls_expiry_timestamp_seconds{job=~".*raftcache.*"} - time() < 14 * 86400
            unless raftcache_tls_expiry_timestamp_seconds{job=~".*raftcache.*"} - time() >= raftcache_tls_lifetime_seconds{job=~".*raftcache.*"} / 5
          ) unless (
            raftcache_tls_expiry_timestamp_seconds{job=~".*raftcache.*"} - time() < 2 * 86400
            unless raftcache_tls_expiry_timestamp_seconds{job=~".*raftcache.*"} - time() >= raftcache_tls_lifetime_seconds{job=~".*raftcache.*"} / 10
          )
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A certificate expires within 14 days.
          description: 'tls.{{ $labels.file }} of {{ $labels.instance }} of {{ $labels.job }} expires in {{ $value | humanizeDuration }}.'
          runbook_url: docs/operate/runbook.md#raftcachecertificateexpiring

      - alert: RaftcacheCertificateExpiring
        expr: |
          raftcache_tls_expiry_timestamp_seconds{job=~".*raftcache.*"} - time() < 2 * 86400
          unless raftcache_tls_expiry_timestamp_seconds{job=~".*raftcache.*"} - time() >= raftcache_tls_lifetime_seconds{job=~".*raftcache.*"} / 10
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: A certificate expires within 2 days, or has expired.
          description: 'tls.{{ $labels.file }} of {{ $labels.instance }} of {{ $labels.job }} has {{ $value | humanizeDuration }} left.'
          runbook_url: docs/operate/runbook.md#raftcachecertificateexpiring

      - alert: RaftcacheCertificateReloadFailing
        expr: raftcache_tls_reload_failing{job=~".*raftcache.*"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The TLS files are unusable.
          description: '{{ $labels.instance }} of {{ $labels.job }} keeps its previous certificate and cannot restart.'
          runbook_url: docs/operate/runbook.md#raftcachecertificatereloadfailing

      - alert: RaftcacheUpgradeUnfinished
        expr: |
          max by (job) (raftcache_upgrade_pending{job=~".*raftcache.*"}) == 1
          or count by (job) (count by (job, version) (raftcache_build_info{job=~".*raftcache.*"})) > 1
        for: 1d
        labels:
          severity: info
        annotations:
          summary: An upgrade has not finished.
          description: '{{ $labels.job }} runs several versions, or waits for raftcache upgrade finish.'
          runbook_url: docs/operate/runbook.md#raftcacheupgradeunfinished

  - name: raftcache-follower
    rules:
      - alert: RaftcacheFollowerLagging
        expr: max by (job) (raftcache_follow_lag_seconds{job=~".*raftcache.*"}) > 30
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: A follower cluster lags behind its source.
          description: '{{ $labels.job }} is {{ $value | humanizeDuration }} behind.'
          runbook_url: docs/operate/runbook.md#raftcachefollowerlagging

      - alert: RaftcacheFollowerNotCaughtUp
        expr: |
          sum by (job) (raftcache_follow_shards{job=~".*raftcache.*"}) > 0
          unless sum by (job) (raftcache_follow_shards{job=~".*raftcache.*"})
            == count by (job) (raftcache_follow_lag_seconds{job=~".*raftcache.*"})
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A follower cluster has not caught up with its source.
          description: 'The lag of some shards of {{ $labels.job }} is unknown.'
          runbook_url: docs/operate/runbook.md#raftcachefollowernotcaughtup

      - alert: RaftcacheSourceLost
        expr: max by (job) (raftcache_alarms_active{job=~".*raftcache.*", kind="source_lost"}) > 0
        labels:
          severity: critical
        annotations:
          summary: The source of a follower cluster may have lost data.
          description: 'Shards of {{ $labels.job }} that have halted slots: {{ $value }}.'
          runbook_url: docs/operate/runbook.md#raftcachesourcelost

  - name: raftcache-tier
    rules:
      - alert: RaftcacheTierWritesFailing
        expr: increase(raftcache_tier_write_errors_total{job=~".*raftcache.*"}[2m]) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: A disk tier is full or cannot be written.
          description: '{{ $labels.instance }} of {{ $labels.job }} keeps its values in memory, and may refuse writes.'
          runbook_url: docs/operate/runbook.md#raftcachetierwritesfailing

      - alert: RaftcacheTierReadFailed
        expr: increase(raftcache_tier_read_errors_total{job=~".*raftcache.*"}[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: A disk tier is damaged or cannot be read.
          description: '{{ $labels.instance }} of {{ $labels.job }} could not read a value from tier.dir.'
          runbook_url: docs/operate/runbook.md#raftcachetierreadfailed

      - alert: RaftcacheTierNearlyFull
        expr: raftcache_tier_live_bytes{job=~".*raftcache.*"} / raftcache_tier_file_max_bytes{job=~".*raftcache.*"} > 0.75
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A disk tier is nearly full.
          description: '{{ $labels.instance }} of {{ $labels.job }} uses {{ $value | humanizePercentage }} of tier.size_max.'
          runbook_url: docs/operate/runbook.md#raftcachetiernearlyfull

  - name: raftcache-backups
    rules:
      # For daily backups. The minimum, because an isolated node has not heard of the last one.
      - alert: RaftcacheBackupOld
        expr: min by (job) (raftcache_backup_age_seconds{job=~".*raftcache.*"}) > 26 * 3600
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: The last complete backup is older than 26 hours.
          description: 'The last complete backup of {{ $labels.job }} began {{ $value | humanizeDuration }} ago.'
          runbook_url: docs/operate/runbook.md#raftcachebackupold

      # Only `backup follow` causes this series. The minimum, because an isolated node gets no reports.
      - alert: RaftcacheBackupLags
        expr: min by (job) (raftcache_backup_lag_seconds{job=~".*raftcache.*"}) > 60
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The continuous backup is more than a minute behind.
          description: 'The backup of {{ $labels.job }} lacks the writes of the last {{ $value | humanizeDuration }}.'
          runbook_url: docs/operate/runbook.md#raftcachebackuplags

      # The ranges keep a restart from resetting the wait.
      - alert: RaftcacheBackupMissing
        expr: |
          max by (job) (max_over_time(raftcache_cluster_level{job=~".*raftcache.*"}[15m]))
          unless on (job) max_over_time(raftcache_backup_age_seconds{job=~".*raftcache.*"}[15m])
        for: 26h
        labels:
          severity: info
        annotations:
          summary: The cluster has never been backed up.
          description: '{{ $labels.job }} has run for 26 hours, and has no complete backup.'
          runbook_url: docs/operate/runbook.md#raftcachebackupmissing
