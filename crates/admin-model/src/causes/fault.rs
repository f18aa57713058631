//! The kinds of faults, each with its title and its remedy.

use raftcache_core::types::ShardId;
use serde::{Deserialize, Serialize};

/// A problem that a node finds by itself.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fault {
    pub kind: FaultKind,
    pub text: String,
}

impl Fault {
    pub fn new(kind: FaultKind, text: impl Into<String>) -> Self {
        Fault { kind, text: text.into() }
    }

    /// A shard that waits for an operator.
    pub fn majority_lost(shard: ShardId) -> Self {
        let text =
            format!("{shard} lost its majority and waits for raftcache shard recover {}", shard.0);
        Fault::new(FaultKind::MajorityLost, text)
    }
}

/// In the order in which an operator should deal with them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    NodeDown,
    LinkBroken,
    DiskFull,
    DiskFailed,
    FatalEntry,
    MajorityLost,
    DiskSlow,
    CpuStarved,
    TierFull,
    MemoryFull,
    CacheFull,
    ClockWrong,
    ClocksDisagree,
    MemoryLow,
    CpuBusy,
    BackupLags,
    /// An effect of a fault that stops replicas.
    NoControllerQuorum,
    /// An effect of a full disk, which may be that of another node.
    RefusesForSpace,
    /// From another build.
    #[serde(other)]
    Unknown,
}

impl FaultKind {
    /// The cluster serves, and survives failures, as it would without the fault.
    pub fn is_advisory(self) -> bool {
        matches!(self, Self::ClocksDisagree | Self::MemoryLow | Self::CpuBusy | Self::BackupLags)
    }

    /// The fault can take replicas out of their quorums.
    pub fn stops_replicas(self) -> bool {
        self <= Self::TierFull
    }

    /// Whether a fault of the kind `other` is this one or its effect.
    pub(super) fn explains(self, other: Self) -> bool {
        self == other
            || (other == Self::NoControllerQuorum && self.stops_replicas())
            || (other == Self::RefusesForSpace && self == Self::DiskFull)
            || (other == Self::MemoryLow && self == Self::MemoryFull)
    }
}

/// The text of a kind of cause. `NODES` stands for the affected nodes, as in "nodes 1 and 2".
pub(super) struct Remedy {
    pub(super) kind: FaultKind,
    pub(super) title: &'static str,
    /// Commands and settings are in backticks.
    pub(super) advice: &'static str,
    /// A heading or a link of docs/operate/runbook.md.
    pub(super) runbook: &'static str,
}

/// One for each kind that is a cause, in their order.
pub(super) const REMEDIES: [Remedy; 16] = [
    Remedy {
        kind: FaultKind::NodeDown,
        title: "No answer from NODES",
        advice: "Start NODES, and read the log if that fails. If no process has stopped, check the network and the \
                 `advertise.*` addresses. Stop no other node meanwhile. \
                 Use `raftcache node replace` only if a disk and its address are gone for good.",
        runbook: "Replace a node",
    },
    Remedy {
        kind: FaultKind::LinkBroken,
        title: "Running peers cannot be reached from NODES",
        advice: "Unless a node has just started, check `advertise.peer` of the peers, DNS and the firewall.",
        runbook: "RaftcachePeerUnreachable",
    },
    Remedy {
        kind: FaultKind::DiskFull,
        title: "The disk is full on NODES",
        advice: "Free space on the disk of `node.data_dir`: remove other files, or enlarge the disk. Deleting keys \
                 helps only while 4 MiB are left. Never delete a node's own files. It recovers by itself once a quarter more than `wal.reserve` is free.",
        runbook: "RaftcacheDiskLow",
    },
    Remedy {
        kind: FaultKind::DiskFailed,
        title: "The disk cannot be written on NODES",
        advice: "Check the mount, free space, inodes and permissions of `node.data_dir`, and the kernel's log. \
                 If the device is broken, replace the node. Stop no other node meanwhile.",
        runbook: "RaftcacheDiskFailed",
    },
    Remedy {
        kind: FaultKind::FatalEntry,
        title: "A log entry stops a replica on NODES",
        advice: "Add memory and restart NODES, or skip the entry with `raftcache shard recover`.",
        runbook: "A node dies at every start",
    },
    Remedy {
        kind: FaultKind::MajorityLost,
        title: "Most replicas of a shard lost their data",
        advice: "Waiting does not help. Run `raftcache shard recover`: it opens each closed shard from its fullest \
                 surviving replica, or says what else to do. Then acknowledge the alarm.",
        runbook: "Recover a shard",
    },
    Remedy {
        kind: FaultKind::DiskSlow,
        title: "The disk is slow on NODES",
        advice: "Check the device, its IOPS limit and its other users, or replace the node. Stop no other node meanwhile.",
        runbook: "RaftcacheDiskSlow",
    },
    Remedy {
        kind: FaultKind::CpuStarved,
        title: "Too little CPU time reaches NODES",
        advice: "Raise the CPU limit, or move other programs off the machine. Stop no other node meanwhile.",
        runbook: "RaftcacheNodeSlow",
    },
    Remedy {
        kind: FaultKind::TierFull,
        title: "The disk tier is full or failing on NODES",
        advice: "Free space on the disk of `tier.dir`, raise `tier.size_max`, or delete keys. If there is space, check \
                 the device.",
        runbook: "RaftcacheTierWritesFailing",
    },
    Remedy {
        kind: FaultKind::MemoryFull,
        title: "Memory is used up on NODES",
        advice: "Add memory and raise `memory.process_max`, add nodes, or delete keys. `raftcache top` names the largest.",
        runbook: "RaftcacheMemoryHigh",
    },
    Remedy {
        kind: FaultKind::CacheFull,
        title: "The cache is full, and refuses writes",
        advice: "Delete keys, or raise the limit with `raftcache eviction set`. `raftcache top` names the largest keys.",
        runbook: "Handle an alarm",
    },
    Remedy {
        kind: FaultKind::ClockWrong,
        title: "The clock is wrong on NODES",
        advice: "Run NTP or chrony on NODES. A node with a wrong clock leaves leading to the others.",
        runbook: "RaftcacheClockWrong",
    },
    Remedy {
        kind: FaultKind::ClocksDisagree,
        title: "The clocks of the nodes disagree",
        advice: "Run NTP or chrony on every node.",
        runbook: "RaftcacheClocksDisagree",
    },
    Remedy {
        kind: FaultKind::MemoryLow,
        title: "Memory is low on NODES",
        advice: "Add memory and raise `memory.process_max`, or add nodes.",
        runbook: "RaftcacheMemoryHigh",
    },
    Remedy {
        kind: FaultKind::CpuBusy,
        title: "The CPU is fully used on NODES",
        advice: "`raftcache top` names the commands, scripts and clients that take the time. Reduce them, or add cores \
                 or nodes. Check that `runtime.worker_threads` uses the cores.",
        runbook: "Requests are slow",
    },
    Remedy {
        kind: FaultKind::BackupLags,
        title: "The continuous backup is behind, as seen from NODES",
        advice: "Start `raftcache backup follow`, or read its log: a restore would lack the newest writes. If you have \
                 stopped it for good, this ends after 27 hours.",
        runbook: "RaftcacheBackupLags",
    },
];

/// Replaces the remedy of `NodeDown` while a group has no quorum, because no node can be replaced then.
pub(super) const NO_QUORUM: Remedy = Remedy {
    advice: "Bring back NODES. If no process has stopped, check the network, and ask another node: this one may be \
             cut off. Recover shards or the controller only if disks are lost for good.",
    runbook: "RaftcacheNoQuorum",
    ..REMEDIES[0]
};
