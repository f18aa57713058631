// The parts of docs/openapi.json that the console reads. Only the type checker loads this file.

/**
 * @typedef {object} Status
 * @property {string} cluster_id
 * @property {number} epoch
 * @property {number} answered_by
 * @property {boolean} has_users
 * @property {?number} failures_survived Null without a quorum.
 * @property {?number} last_backup_unix_ms
 * @property {Cause[]} causes
 * @property {ClusterNode[]} nodes
 * @property {Group} controller
 * @property {Shard[]} shards
 * @property {Alarm[]} alarms
 * @property {string[]} [follows]
 * @property {{text: string}} [slot_layout]
 */

/**
 * @typedef {object} ClusterNode
 * @property {number} node
 * @property {string} http_addr
 * @property {string} zone
 * @property {number} holds
 * @property {boolean} controller
 * @property {"member" | "draining" | "maintenance" | "silent"} state
 * @property {boolean} ready
 * @property {string[]} not_ready_because
 * @property {string[]} warnings
 * @property {string[]} advisories
 * @property {string[]} refuses_writes
 * @property {string[]} transactions_blocked
 * @property {string[]} slow_because
 * @property {?string} version
 * @property {?string} error
 * @property {?string} move_stalled
 * @property {boolean} upgrade_pending
 * @property {{percent: number, text: string}[]} loading
 * @property {?Counters} counters
 */

/**
 * @typedef {"operations" | "requests" | "requests_failed" | "hits" | "misses" | "evictions"} Total
 * @typedef {Record<Total, number> & {started_unix_ms: number, time_unix_ms: number, connections: number,
 *   resident_bytes: ?number, stored_bytes: number, plain_bytes: number, latency_buckets: [number, number][],
 *   cpu_percent?: ?number, cpu_millicores?: ?number, disk_free_bytes?: ?number, disk_bytes?: ?number}} Counters
 * @typedef {{kind: string, nodes: number[], title: string, details: string[], advice: string, runbook: string, advisory: boolean,
 *   explains: string[]}} Cause
 * @typedef {{time_unix_ms: number, cache_bytes: ?number, nodes: {node: number, counters: Counters}[]}} ClusterSample
 * @typedef {{time_unix_ms: number, samples: ClusterSample[]}} History
 * @typedef {{replica: number, node: number, role: string, lag: ?number}} Replica
 * @typedef {{leader: ?number, term: ?number, keys: ?number, bytes: ?number, bytes_max: ?number, replicas: Replica[]}} Group
 * @typedef {Group & {shard: number, generation: number, slots: number}} Shard
 * @typedef {{id: number, kind: string, shard: number, generation_before: number, generation: number,
 *   replicas: {node: number}[], last_unix_ms: number, count: number}} Alarm
 */

/**
 * @typedef {{first: number, last: number, shard: number, target?: number}} SlotRange
 * @typedef {{migration: number, from: number, to: number, slots: string, phase: string}} Migration
 * @typedef {{shard: ?number, from: number, to: number}} Move
 * @typedef {{epoch: number, ranges: SlotRange[], slots: {left: number, migrations: Migration[]},
 *   moves: (Move & {running: boolean})[]}} Placement
 * @typedef {{replicas: number, groups: number, left: number, blocked_by: ?string,
 *   running: {shard: ?number, add: number[], remove: number[]}[]}} ReplicaCount
 * @typedef {{moves: Move[], leaders: Move[], bytes: number, seconds: number}} MovesPlan
 * @typedef {{new_shards: number[][], slots: number, sources: {shard: number, slots: number}[]}} SlotsPlan
 */

/**
 * @typedef {{id: number, time_ms: number, duration_us: number, protocol: string, command: string, key: ?string,
 *   operations: number, client: ?string, user: ?string, outcome: string, trace_id: ?string, error: ?string, forwarded_to: ?number,
 *   ran_us: number, is_cause: boolean, script: ?string, client_name: string, stages: {name: string, duration_us: number}[]}} SlowEntry
 * @typedef {{node: number, threshold_us: number, entries: SlowEntry[]}} SlowLog
 */

export {};
