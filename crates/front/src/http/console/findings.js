// Decides what is wrong with a cluster, and what to do about it. Pure.
//
// The node names the causes. The findings made here are mostly their effects, and give advice only if no cause explains them.

import { compact, count, integer, named, percent, sentence } from "./format.js";
import { rate } from "./history.js";

/**
 * @typedef {import("./types.js").Status} Status
 * @typedef {import("./types.js").ClusterNode} ClusterNode
 * @typedef {import("./types.js").Group} Group
 * @typedef {"bad" | "warn" | "info" | "good"} Tone
 */

/**
 * @typedef {object} Finding
 * @property {Tone} tone
 * @property {string} title
 * @property {string} detail
 * @property {string} advice Commands are in backticks. It holds no text from the server.
 * @property {string} runbook A heading or a link of docs/operate/runbook.md.
 * @property {boolean} [isAdvisory] The cluster serves, and survives failures, as it would without it.
 * @property {string} [kind] By which other findings know it as their cause.
 * @property {number[]} [nodes]
 * @property {string[]} [explains] Messages of the nodes.
 * @property {CauseTest[]} [follows] Finds its cause, the likeliest first. Invariant: no finding follows from its own effect.
 * @property {Finding[]} [effects]
 */

/** @typedef {(cause: Finding) => boolean} CauseTest */

/** Nodes answer at slightly different times, so a busy replica always seems a few entries behind. */
export const LAG_HIGH = 1000;
const FAILED_SHARE_HIGH = 0.05;
/** @type {Tone[]} */
const TONES = ["bad", "warn", "info"];
const ALL_RUN = "All nodes run. Wait for those that load data, and read why the others are not ready.";
/** The kinds of findings that take replicas out of their quorums, and those that hold them back. */
const STOPPING = ["node_down", "link_broken", "disk_full", "disk_failed", "fatal_entry", "disk_slow", "cpu_starved", "tier_full", "maintenance", "loading"];
const SLOWING = ["disk_slow", "cpu_starved", "cpu_busy", "link_broken", "loading"];

/**
 * Without `nodes`, a cause at any node counts.
 * @type {(kinds: string[], nodes?: number[]) => CauseTest}
 */
const causeOf = (kinds, nodes) => (cause) => kinds.includes(String(cause.kind)) && (!nodes || nodes.some((it) => (cause.nodes || []).includes(it)));

/** @type {(messages: string[]) => CauseTest} */
const explaining = (messages) => (cause) => messages.some((it) => (cause.explains || []).includes(it));

/** @type {(cause: import("./types.js").Cause) => Finding} */
const ofCause = ({ details, advisory, ...cause }) => ({ ...cause, tone: "warn", detail: details.map(sentence).join(" "), isAdvisory: advisory });

/** @type {(replica: import("./types.js").Replica) => boolean} */
export const isMissing = (replica) => replica.role === "unknown" || replica.role === "stopped";

/** @type {(node: ClusterNode) => boolean} */
export const isDrained = (node) => node.state === "draining" && node.holds === 0 && !node.controller;

/** @type {(group: Group) => boolean} */
const lacksQuorum = (group) =>
  group.leader === null && 2 * group.replicas.filter(isMissing).length >= group.replicas.filter((it) => it.role !== "learner").length;

/** @type {(replica: import("./types.js").Replica) => boolean} */
const lags = ({ role, lag }) => role === "follower" && Number(lag) > LAG_HIGH;

/** @type {(groups: Group[], test: (replica: import("./types.js").Replica) => boolean) => number[]} */
const nodesWith = (groups, test) => [...new Set(groups.flatMap((it) => it.replicas.filter(test).map(({ node }) => node)))];

/** @type {(groups: Group[]) => string} */
const missingNodes = (groups) => named("node", nodesWith(groups, isMissing));

/** @type {(status: Status) => (Finding | false)[]} */
const ofShards = ({ nodes, shards, controller, answered_by }) => {
  const allRun = nodes.every((it) => it.error === null);
  /** @type {(some: typeof shards) => string} */
  const ids = (some) => named("shard", some.map((it) => it.shard));
  const down = shards.filter(lacksQuorum);
  const electing = shards.filter((it) => it.leader === null && !lacksQuorum(it));
  const short = shards.filter((it) => it.leader !== null && it.replicas.some(isMissing));
  const lagging = shards.filter((it) => it.replicas.some(lags));
  return [
    shards.length === 0 && {
      tone: "bad", title: "The cluster has not formed", detail: `Node ${answered_by} knows no shard, and serves no key.`,
      advice: "Start all founding nodes. Check `cluster.seeds`, and that the peer ports are reachable.", runbook: "Joining the cluster", kind: "unserved",
    },
    down.length > 0 && {
      tone: "bad", title: `No quorum in ${ids(down)}`, detail: `Requests for ${count(down.reduce((all, it) => all + it.slots, 0), "slot")} fail.`,
      advice: allRun ? ALL_RUN : `Bring back ${missingNodes(down)}. If they run, node ${answered_by} may be cut off: open the console of another node.`,
      runbook: "Requests fail", kind: "unserved", follows: [causeOf(["majority_lost"]), causeOf(STOPPING, nodesWith(down, isMissing))],
    },
    electing.length > 0 && {
      tone: "bad", title: `No leader in ${ids(electing)}`, detail: "Most replicas answer. Requests wait for an election.",
      advice: "Wait a few seconds. If this lasts, check the disks and the network between the nodes.", runbook: "Requests fail",
      kind: "unserved", follows: [causeOf(["majority_lost"]), causeOf(STOPPING, nodesWith(electing, () => true))],
    },
    shards.length > 0 && controller.leader === null && {
      tone: "warn", title: "The controller has no leader", detail: "Orders fail, and no replica or slot moves. Shards with a leader keep serving.",
      advice: allRun ? ALL_RUN : "Start the stopped nodes. Use `raftcache controller recover` only if their disks are lost for good.", runbook: "Force a new controller",
      follows: [causeOf(STOPPING, nodes.filter((it) => it.controller).map((it) => it.node))],
    },
    short.length > 0 && {
      tone: "warn", title: `Replicas are missing in ${ids(short)}`, detail: "Their keys are served, but another failure may stop that.",
      advice: `Stop no other node until the replicas of ${missingNodes(short)} are back or replaced.`, runbook: "Restart a node",
      follows: [causeOf(STOPPING, nodesWith(short, isMissing))],
    },
    lagging.length > 0 && {
      tone: "warn", title: `Replicas lag in ${ids(lagging)}`, detail: `A follower is more than ${integer(LAG_HIGH)} log entries behind.`,
      advice: `If the lag grows, check the disk, CPU and network of ${named("node", nodesWith(lagging, lags))}.`, runbook: "Requests are slow",
      follows: [causeOf(SLOWING, nodesWith(lagging, lags))],
    },
  ];
};

/** @type {(messages: string[]) => string} */
const summary = (messages) => messages.slice(0, 3).map(sentence).join(" ") + (messages.length > 3 ? ` And ${messages.length - 3} more.` : "");

/** @type {(node: ClusterNode, explained: string[]) => (Finding | false)[]} */
const ofNode = (node, explained) => {
  const id = node.node;
  const loading = node.loading.map((it) => it.text);
  const alarms = [node.move_stalled, ...node.refuses_writes, ...node.transactions_blocked, ...node.slow_because];
  const warnings = node.warnings.filter((it) => !alarms.includes(it) && !explained.includes(it));
  const isAdvisory = warnings.every((it) => node.advisories.includes(it));
  return [
    node.error === null && !node.ready && {
      tone: "warn", title: `Node ${id} is not ready`, detail: summary(node.not_ready_because),
      advice: "A node that has just started needs a moment. Otherwise read its log.", runbook: "Check health",
      follows: [explaining(node.not_ready_because), causeOf(STOPPING, [id]), causeOf(["unserved"])],
    },
    warnings.length > 0 && {
      tone: "warn", isAdvisory, title: `Node ${id} has a warning`, detail: summary(warnings),
      advice: isAdvisory ? "If requests meet a limit, find their commands, scripts and clients under Top." : "Read its log, and run `raftcache doctor` on its machine.",
      runbook: isAdvisory ? "Requests fail" : "Look up a log message",
    },
    loading.length > 0 && {
      tone: "info", title: `Node ${id} is loading data`, detail: summary(loading),
      advice: "Keep it running, and follow the progress under Moves. Stop no other node meanwhile.", runbook: "", kind: "loading", nodes: [id],
    },
    node.state === "maintenance" && {
      tone: "info", title: `Node ${id} is in maintenance`, detail: "It keeps its replicas and leads no shard.",
      advice: "When the work is done, rejoin it under Nodes. While it is down, stop no other node.", runbook: "Take a node down for maintenance",
      kind: "maintenance", nodes: [id],
    },
    node.state === "draining" && !isDrained(node) && {
      tone: "info", title: `Node ${id} is draining`, detail: `It still holds ${count(node.holds + Number(node.controller), "replica")}.`,
      advice: "Keep it running, and follow the progress under Moves.", runbook: "Remove a node",
    },
    isDrained(node) && {
      tone: "info", title: `Node ${id} is drained`, detail: "It holds no replica.",
      advice: `Stop it, then run \`raftcache node remove ${id}\`.`, runbook: "Remove a node",
    },
  ];
};

/** @type {(alarm: import("./types.js").Alarm) => Finding} */
export const ofAlarm = ({ kind, shard, generation, generation_before, replicas }) => {
  if (kind === "majority_lost") {
    const waits = generation === generation_before;
    return {
      tone: "bad", title: `Shard ${shard} lost its majority`, runbook: "Recover a shard",
      detail: waits ? "It serves nothing until you recover it." : "It restarted without its keys and locks.",
      advice: `Run \`raftcache shard recover ${shard}\`, unless that is done or the cache may refill. Then acknowledge the alarm.`,
      // A shard that restarted may be closed, which the nodes report as a cause.
      follows: [causeOf(["majority_lost"])],
    };
  }
  if (kind === "source_lost") {
    return {
      tone: "bad", title: `The source may have lost keys of shard ${shard}`, detail: "This follower keeps those slots, and no longer updates them.",
      advice: "Run `raftcache follow promote`, or repeat `raftcache follow start` with `--accept-data-loss`.", runbook: "Handle an alarm",
    };
  }
  const where = replicas.length > 0 ? ` on ${named("node", replicas.map((it) => it.node))}` : "";
  return kind === "digest_differs" ? {
    tone: "bad", title: `A replica of shard ${shard} was corrupt`, detail: `The data${where} differed from what was written.`,
    advice: "Test the machine's memory, or replace the node. Then acknowledge the alarm.", runbook: "Handle an alarm",
  } : {
    tone: "bad", title: `Alarm in shard ${shard}`, detail: `${kind}${where}.`, advice: "Run `raftcache alarm list`.", runbook: "Handle an alarm",
  };
};

/**
 * Each node raises this alarm by itself; one report is enough.
 * @type {(status: Status) => Finding[]}
 */
export const ofStalledMove = (status) => status.nodes.filter((it) => it.move_stalled).slice(0, 1).map((node) => ({
  tone: "warn", title: "A slot migration is stalled", detail: sentence(String(node.move_stalled)),
  advice: "Restore the leaders of both shards, or run `raftcache migrations --cancel`. The alarm clears itself.", runbook: "Handle an alarm",
  follows: [causeOf(["unserved"])],
}));

/**
 * The alarms that nodes raise and clear by themselves.
 * @type {(status: Status) => Finding[]}
 */
export const ofNodeAlarms = (status) => {
  /** @type {(Finding | false)[]} */
  const all = status.nodes.flatMap(({ node, refuses_writes, transactions_blocked, slow_because }) => [
    refuses_writes.length > 0 && {
      tone: "warn", title: `Node ${node} refuses writes`, detail: summary(refuses_writes),
      advice: "Free the memory or disk space that it names, delete keys, or raise the limit. The alarm clears itself.", runbook: "Handle an alarm",
      kind: "refuses", follows: [explaining(refuses_writes)],
    },
    slow_because.length > 0 && {
      tone: "warn", title: `Node ${node} is slow`, detail: summary(slow_because),
      advice: "Check its disk and its CPU limit, or replace it. The alarm clears itself.", runbook: "Handle an alarm",
      follows: [explaining(slow_because)],
    },
    transactions_blocked.length > 0 && {
      tone: "warn", title: `Transactions are blocked on node ${node}`, detail: summary(transactions_blocked),
      advice: "Restore or recover the shard that they wait for. The alarm clears itself.", runbook: "Handle an alarm",
      follows: [causeOf(["unserved"])],
    },
  ]);
  return [...ofStalledMove(status), ...all.flatMap((it) => (it ? [it] : []))];
};

/**
 * The first cause of `finding`, or itself.
 * @type {(finding: Finding, all: Finding[]) => Finding}
 */
const rootOf = (finding, all) => {
  const cause = (finding.follows || []).map((test) => all.find(test)).find(Boolean);
  return cause ? rootOf(cause, all) : finding;
};

/**
 * Puts each effect under its cause, which is then as grave as the gravest of them. The worst come first.
 * @type {(all: Finding[]) => Finding[]}
 */
const byCause = (all) => {
  const roots = all.map((it) => rootOf(it, all));
  const causes = all.filter((it, at) => roots[at] === it).map((cause) => {
    const group = all.filter((_, at) => roots[at] === cause);
    const tone = TONES.find((tone) => group.some((it) => it.tone === tone)) || cause.tone;
    return { ...cause, tone, isAdvisory: group.every((it) => it.isAdvisory), effects: group.filter((it) => it !== cause) };
  });
  return TONES.flatMap((tone) => causes.filter((it) => it.tone === tone));
};

/**
 * The causes, each with its effects.
 * @type {(status: Status, readings: import("./history.js").Reading[]) => Finding[]}
 */
export const findings = (status, readings) => {
  const causes = status.causes;
  const failed = rate(readings, "requests_failed");
  const share = failed / rate(readings, "requests");
  /** @type {(Finding | false)[]} */
  const all = [
    ...causes.map(ofCause),
    ...ofShards(status),
    ...status.alarms.map(ofAlarm),
    ...ofNodeAlarms(status),
    ...status.nodes.flatMap((node) => ofNode(node, causes.flatMap((it) => it.explains))),
    failed >= 2 && share > FAILED_SHARE_HIGH && {
      tone: "warn", title: "Requests fail", detail: `${percent(share)} of the requests end in an error, ${compact(failed)} per second.`,
      advice: "Read the clients' errors. Under overload, `raftcache_requests_refused_total` names the limit.", runbook: "Requests fail",
      follows: [causeOf(["unserved"]), causeOf(["refuses"]), causeOf(["cpu_busy"])],
    },
    status.failures_survived === 0 && [status.controller, ...status.shards].some((it) => it.replicas.length === 1) && status.nodes.every((it) => it.error === null) && {
      tone: "info", title: "The cluster survives no node failure", detail: "A shard or the controller has only one replica.",
      advice: "With three nodes or more, run `raftcache replicas set 3`.", runbook: "",
    },
    status.follows !== undefined && {
      tone: "info", title: "The cluster is a follower", detail: `It refuses writes. Its source is ${status.follows.join(", ")}.`,
      advice: "Run `raftcache follow status` for the state and the lag of each shard.", runbook: "",
    },
    status.nodes.some((it) => it.upgrade_pending) && {
      tone: "info", title: "The upgrade is not finished", detail: "Every node has a build above the cluster's level.",
      advice: "Run `raftcache upgrade finish` once you no longer need to roll back.", runbook: "",
    },
  ];
  return byCause(all.flatMap((it) => (it ? [it] : [])));
};

/** @type {(status: Status, found: Finding[]) => {tone: Tone, word: string, detail: string}} */
export const verdict = ({ shards }, found) => {
  const led = shards.filter((it) => it.leader !== null).length;
  if (led === 0) return { tone: "bad", word: "Unavailable", detail: "No shard has a leader." };
  if (led < shards.length) return { tone: "bad", word: "Partly unavailable", detail: `Shards with a leader: ${led} of ${shards.length}.` };
  if (found.some((it) => it.tone === "bad")) return { tone: "bad", word: "Alarm", detail: "Every shard is served, but data was lost or damaged." };
  const warnings = found.filter((it) => it.tone === "warn");
  if (warnings.some((it) => !it.isAdvisory)) return { tone: "warn", word: "Degraded", detail: "Every shard is served, but the cluster needs attention." };
  if (warnings.length > 0) return { tone: "good", word: "Healthy, with warnings", detail: "Every shard has a leader and all its replicas. No alarm is active." };
  return { tone: "good", word: "Healthy", detail: "Every shard has a leader and all its replicas. No alarm is active." };
};
