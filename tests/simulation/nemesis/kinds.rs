//! The faults, and the lists that a seed draws them from.

use Fault::*;

/// One fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// One node alone.
    Isolate,
    /// The node that leads some shard alone.
    IsolateLeader,
    /// Frames of one direction between two nodes are lost.
    OneWay,
    /// All but one pair of nodes reach each other.
    Bridge,
    /// Each node reaches its two neighbours alone. Of three, each is heard by the next one alone.
    Ring,
    /// Frames arrive a second time, up to 2 s later, while leaderships change.
    Duplicates,
    /// Frames from and to one node take up to 0.4 s.
    SlowLinks,
    /// No task of a node runs for a while. Reads wait for it when it goes on.
    Pause,
    /// A leader is cut off while its clock is slow by up to the margin of the lease.
    SlowLease,
    /// A leader hands over and hears nothing of what follows.
    DeafHandOver,
    /// A leader hands over and hears only confirmations, or only forwarded operations. It and a voter are late to publish
    /// who leads.
    LateWatch,
    /// Connections of a leader break, one direction at a time, and some redials are refused.
    Resets,
    /// A leader with leases refuses all redials and is cut off. Its clock may be slow, and a node may pause.
    FeignedDeath,
    /// Many frames are lost.
    Lossy,
    /// One node crashes and starts again.
    Crash,
    /// The node that leads some shard does.
    CrashLeader,
    /// All but one crash.
    CrashMajority,
    /// All crash in the same moment.
    PowerLoss,
    /// Clocks jump.
    Jump,
    /// Leaderships are handed over.
    HandOver,
    /// Replicas snapshot and purge their logs, while one node cannot be reached.
    Purge,
    /// A node's disk refuses everything for a while; the process goes on.
    DiskFails,
    /// A leader's disk hangs, or is slow. The node may crash before its writes end.
    DiskHangs,
    /// A node's disk has less room than its reserve for a while.
    DiskLow,
    /// One node crashes, starts again, hears the others for a moment and is then alone.
    RestartAlone,
    /// The node that leads some shard starts again with a clock that is an hour off, and leads again.
    WrongClock,
    /// The clocks of the node that leads some shard run at half the rate, or at twice it.
    WrongRate,
    /// The wall of the node that leads some shard leaps by an hour.
    Leap,
    /// Nobody but the nodes themselves writes for longer than a session lasts.
    Silence,
    /// The logs and snapshots of one node are put back from an older copy, while it is down.
    OldCopy,
    /// A node crashes and gets new disks: everything that it held and knew is gone.
    NewDisks,
    /// The replicas of a node move to others, or come back, and somebody crashes meanwhile.
    Move,
    /// Shards are added, split or removed, or slots stay where they are, and somebody crashes meanwhile.
    Reshard,
    /// In memory: two nodes start again, one after another, and all data is lost.
    LoseMajority,
    /// In memory: all nodes stop at once and start again 3 s apart.
    LoseAll,
}

pub const NO_CRASHES: [Fault; 25] = [
    Resets,
    FeignedDeath,
    FeignedDeath,
    Ring,
    Duplicates,
    SlowLinks,
    Pause,
    Pause,
    SlowLease,
    DeafHandOver,
    LateWatch,
    Isolate,
    IsolateLeader,
    OneWay,
    Bridge,
    Lossy,
    Jump,
    HandOver,
    Purge,
    DiskFails,
    DiskHangs,
    DiskHangs,
    DiskLow,
    WrongRate,
    Leap,
];
pub const CRASHES: [Fault; 7] =
    [Crash, CrashLeader, RestartAlone, CrashMajority, PowerLoss, DiskFails, WrongClock];
/// Where what a node holds is in memory.
pub const LOSSES: [Fault; 4] = [Crash, Crash, LoseMajority, LoseAll];
