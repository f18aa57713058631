//! The rows of the connection, server and cluster commands. They need a connection, so the Redis front end runs them.

use ServerCommand::*;

use super::pubsub::ChannelKind;
use super::row::Row;

/// The commands that the front end runs. A container stands for all its subcommands except `HELP`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ServerCommand {
    Acl,
    Asking,
    Auth,
    Client,
    Cluster,
    ClusterScan,
    Command,
    CommandLog,
    Config,
    Debug,
    Discard,
    Echo,
    Exec,
    Hello,
    Help,
    Info,
    LastSave,
    Latency,
    Lolwut,
    Memory,
    Module,
    Monitor,
    Multi,
    Ping,
    PubSub,
    Publish(ChannelKind),
    Quit,
    ReadOnly,
    ReadWrite,
    Reset,
    Role,
    Select,
    Sentinel,
    SlowLog,
    Subscribe(ChannelKind),
    Time,
    Unsubscribe(ChannelKind),
    Unwatch,
    Wait,
    WaitAof,
    Watch,
}

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::server("acl", -2, Acl)
        .about("server", "A container for commands on users and their rights")
        .subcommands(ACL)
        .note("Users belong to the whole cluster. [Security](../operate/security.md#differences-from-redis) lists the \
            differences."),
    Row::server("asking", 1, Asking).flags(&["fast"])
        .about("cluster", "Sent by cluster clients after an -ASK redirect")
        .categories(&["@connection"]),
    Row::server("auth", -2, Auth).flags(&["noscript", "loading", "stale", "fast", "no_auth", "allow_busy"])
        .about("connection", "Authenticate to the server")
        .note("Users belong to the whole cluster. [Security](../operate/security.md#differences-from-redis) lists the \
            differences."),
    Row::server("client", -2, Client)
        .about("connection", "A container for client connection commands")
        .categories(&[]).subcommands(CLIENT)
        .note("Covers the connections of [all nodes](redis.md#manage-clients). A name has at most 256 bytes, which bounds \
            the memory of a connection."),
    Row::server("cluster", -2, Cluster)
        .about("cluster", "A container for cluster commands")
        .subcommands(CLUSTER)
        .note("Shows each node as the master of the slots that it leads. Clients keep one role per node, so a node \
            appears as a replica only if it leads no shard and is not about to lead one. IPv6 addresses have no \
            brackets, here and in `MOVED`."),
    Row::server("clusterscan", -2, ClusterScan).flags(&["readonly"])
        .about("cluster", "Iterate over the keys of the whole cluster, or of one slot")
        .categories(&["@keyspace"])
        .note("As in Valkey 9.1, with the cursors of `SCAN`. Every node takes every cursor, on both ports."),
    Row::server("command", -1, Command).flags(&["loading", "stale"])
        .about("server", "Get array of Redis command details")
        .categories(&["@connection"]).subcommands(COMMAND),
    Row::server("commandlog", -2, CommandLog)
        .about("server", "A container for Valkey's form of the slow log")
        .subcommands(COMMANDLOG)
        .note("As in Valkey 8.1. `SLOW` is the log of `SLOWLOG`. The logs of large requests and replies are off."),
    Row::server("config", -2, Config)
        .about("server", "A container for server configuration commands")
        .subcommands(CONFIG),
    Row::server("debug", -2, Debug).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "A container for debugging commands")
        .note("Only `SLEEP`, and only with `resp.debug_commands`. Redis also refuses `DEBUG` by default."),
    Row::server("discard", 1, Discard).flags(&["noscript", "loading", "stale", "fast", "allow_busy"])
        .about("transactions", "Discard all commands issued after MULTI"),
    Row::server("echo", 2, Echo).flags(&["loading", "stale", "fast"])
        .about("connection", "Echo the given string"),
    Row::server("exec", 1, Exec).flags(&["noscript", "loading", "stale", "skip_slowlog"])
        .about("transactions", "Execute all commands issued after MULTI")
        .note("Refused without any change if it exceeds the [limits](../guide/collections.md#limits) on size, \
            replies or work; a `GET` behind the last write may fail alone instead. The limits exist because \
            every replica holds a transaction in memory."),
    Row::server("hello", -1, Hello).flags(&["noscript", "loading", "stale", "fast", "no_auth", "allow_busy"])
        .about("connection", "Handshake with Redis")
        .note("Reports the [version of `INFO`](redis.md#read-info). In RESP3 it is always 7.4.0, because \
            redis-py refuses [client-side caching](../guide/caching.md#client-side-caching) below that."),
    Row::server("info", -1, Info).flags(&["loading", "stale"])
        .about("server", "Get information and statistics about the server")
        .categories(&["@dangerous"])
        .note("Lacks [a few fields](redis.md#read-info) on the internals of Redis, because they have no true \
            value here."),
    Row::server("lastsave", 1, LastSave).flags(&["loading", "stale", "fast"])
        .about("server", "Return the time of this node's last snapshot")
        .categories(&["@admin", "@dangerous"])
        .note("A save is a [snapshot of one replica](redis.md#read-info), because each shard has its own log."),
    Row::server("latency", -2, Latency)
        .about("server", "A container for latency diagnostics commands")
        .subcommands(LATENCY),
    Row::server("lolwut", -1, Lolwut).flags(&["readonly", "fast"])
        .about("server", "Show the version").note("Draws no picture."),
    Row::server("module", -2, Module)
        .about("server", "A container for commands on modules").subcommands(MODULE),
    Row::server("monitor", 1, Monitor).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Stream the commands of this node's Redis clients")
        .note("Shows [this node's clients](redis.md#monitor-commands) without the data commands of their \
            scripts, because those may run on another node."),
    Row::server("multi", 1, Multi).flags(&["noscript", "loading", "stale", "fast", "allow_busy"])
        .about("transactions", "Mark the start of a transaction block")
        .note("Server commands [run after the commit](redis.md#server-commands-in-multi)."),
    Row::server("ping", -1, Ping).flags(&["fast"])
        .about("connection", "Ping the server"),
    Row::server("quit", -1, Quit).flags(&["noscript", "loading", "stale", "fast", "no_auth", "allow_busy"])
        .about("connection", "Close the connection"),
    Row::server("readonly", 1, ReadOnly).flags(&["loading", "stale", "fast"])
        .about("cluster", "Enables read queries for a connection to a cluster replica node")
        .categories(&["@connection"])
        .note("The node serves reads from its own replica, at most `resp.readonly_staleness` old. Commands that Redis \
            flags as writes are never stale."),
    Row::server("readwrite", 1, ReadWrite).flags(&["loading", "stale", "fast"])
        .about("cluster", "Disables read queries for a connection to a cluster replica node")
        .categories(&["@connection"]),
    Row::server("reset", 1, Reset).flags(&["noscript", "loading", "stale", "fast", "no_auth", "allow_busy"])
        .about("connection", "Reset the connection"),
    Row::server("role", 1, Role).flags(&["noscript", "loading", "stale", "fast"])
        .about("server", "Return the role of the instance in the context of replication")
        .categories(&["@admin", "@dangerous"])
        .note("`master` without replicas, or `slave` in a [follower \
            cluster](../operate/follower.md#what-a-follower-serves). The offset is 0."),
    Row::server("select", 2, Select).flags(&["loading", "stale", "fast"])
        .about("connection", "Change the selected database for the current connection")
        .note("As in Redis, there are 16 databases with common memory limits. gRPC \
            and `/cache` see database 0."),
    Row::server("sentinel", -2, Sentinel)
        .about("connection", "A container for the commands of Sentinel clients")
        .categories(&[]).subcommands(SENTINEL)
        .note("Every node is also a [Sentinel](redis.md#fail-over-with-sentinel)."),
    Row::server("slowlog", -2, SlowLog)
        .about("server", "A container for slow log commands")
        .subcommands(SLOWLOG)
        .note("An [entry](../operate/monitoring.md#read-the-slow-log) is a request of any protocol, because a pipeline \
            or transaction runs as one. It has the first key and the stages instead of the arguments, so that no \
            value is copied or disclosed."),
    Row::server("time", 1, Time).flags(&["loading", "stale", "fast"])
        .about("server", "Return the current server time")
        .note("Returns the clock of this node. Scripts, and transactions with keys, read [the clock of their shard](scripts.md#time-and-random-numbers)."),
    Row::server("unwatch", 1, Unwatch).flags(&["noscript", "loading", "stale", "fast", "allow_busy"])
        .about("transactions", "Forget about all watched keys"),
    Row::server("wait", 3, Wait).flags(&["noscript"])
        .about("generic", "Wait for the synchronous replication of all the write commands sent in the context of the current connection")
        .categories(&["@connection"])
        .note("[Waits for the followers](../guide/job-queues.md#wait-for-replicas) of the shards that the connection wrote."),
    Row::server("waitaof", 4, WaitAof).flags(&["noscript"])
        .about("generic", "Wait until the writes of the current connection are on disks")
        .categories(&["@connection"])
        .note("As in Redis 7.2. [Waits for the disks](../guide/job-queues.md#wait-for-replicas) of the shards that the connection wrote."),
    Row::server("watch", -2, Watch).flags(&["noscript", "loading", "stale", "fast", "allow_busy"])
        .keys(1, -1, 1, &[&["RO"]])
        .about("transactions", "Watch the given keys to determine execution of the MULTI/EXEC block")
        .note("The shard compares versions at apply. It never misses a change, even if an absent key is created and \
            deleted again. `EXEC` can return nil although a key stayed absent: after a flush of its \
            database that follows a write there, or after some 30,000 other keys of its shard were both written and removed \
            (2,000 if its slot then moves), because shards keep no list of watchers. \
            It can also return nil if a deposed leader answered the `WATCH`. \
            If `WATCH` fails with a rate limit, \
            overload or time-out, the next `EXEC` answers `EXECABORT`. `UNWATCH`, `DISCARD` or a successful \
            `WATCH` of the same keys clears this state."),
];

#[rustfmt::skip]
const ACL: &[Row] = &[
    Row::server("acl|cat", -2, Acl).flags(&["noscript", "loading", "stale"])
        .about("server", "List the categories, or the commands of one"),
    Row::server("acl|deluser", -3, Acl).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Remove users from the cluster"),
    Row::server("acl|dryrun", -4, Acl).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Tell whether a user may run a command"),
    Row::server("acl|genpass", -2, Acl).flags(&["noscript", "loading", "stale"])
        .about("server", "Make a random password"),
    Row::server("acl|getuser", 3, Acl).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Show the rules of a user"),
    Row::server("acl|help", 2, Help).flags(&["loading", "stale"])
        .about("server", "List the subcommands"),
    Row::server("acl|list", 2, Acl).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "List the users with their rules"),
    Row::server("acl|load", 2, Acl).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Refused: a node reads its ACL file when it starts"),
    Row::server("acl|log", -2, Acl).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "List the requests that this node has denied"),
    Row::server("acl|save", 2, Acl).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Confirm that the users are stored, as they are after every change"),
    Row::server("acl|setuser", -3, Acl).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Create or change a user of the cluster"),
    Row::server("acl|users", 2, Acl).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "List the names of the users"),
    Row::server("acl|whoami", 2, Acl).flags(&["noscript", "loading", "stale"])
        .about("server", "Return the user of the connection"),
];

#[rustfmt::skip]
const CLIENT: &[Row] = &[
    Row::server("client|caching", 3, Client).flags(&["noscript", "loading", "stale"])
        .about("connection", "Instruct the server about tracking or not keys in the next request"),
    Row::server("client|capa", -3, Client).flags(&["noscript", "loading", "stale"])
        .about("connection", "Declare what the client understands")
        .note("As in Valkey 8.0. The filter `CAPA` finds such clients. No node replies `REDIRECT`."),
    Row::server("client|getname", 2, Client).flags(&["noscript", "loading", "stale"])
        .about("connection", "Get the current connection name"),
    Row::server("client|getredir", 2, Client).flags(&["noscript", "loading", "stale"])
        .about("connection", "Get tracking notifications redirection client ID if any"),
    Row::server("client|help", 2, Help).flags(&["loading", "stale"])
        .about("connection", "List the subcommands"),
    Row::server("client|id", 2, Client).flags(&["noscript", "loading", "stale"])
        .about("connection", "Returns the client ID for the current connection")
        .note("[Unique in the cluster](redis.md#manage-clients), and below 2^53."),
    Row::server("client|info", 2, Client).flags(&["noscript", "loading", "stale"])
        .about("connection", "Returns information about the current client connection.")
        .note("Has the fields of Redis 7.2, because go-redis refuses fields that it does not know."),
    Row::server("client|kill", -3, Client).flags(&["admin", "noscript", "loading", "stale"])
        .about("connection", "Kill the connection of a client")
        .note("Covers [all nodes](redis.md#manage-clients). Takes the filters of Valkey 9.1."),
    Row::server("client|list", -2, Client).flags(&["admin", "noscript", "loading", "stale"])
        .about("connection", "Get the list of client connections")
        .note("Covers [all nodes](redis.md#manage-clients). Has the fields and filters of Valkey 9.1. Never shows the \
            flag `d`, because only `EXEC` compares the watched keys."),
    Row::server("client|no-evict", 3, Client).flags(&["admin", "noscript", "loading", "stale"])
        .about("connection", "Keep this connection open at the limit of connections")
        .note("At `clients.connections_max`, no new connection replaces this one. That is the only eviction of \
            clients."),
    Row::server("client|no-touch", 3, Client).flags(&["noscript", "loading", "stale"])
        .about("connection", "Controls whether commands sent by the client affect the LRU/LFU of accessed keys")
        .note("As in Redis 7.2. A read in a log entry still counts as a use, because the entry does \
            not carry this mode: in a script, in a transaction that writes or watches, or in an `MGET`, `EXISTS` or \
            transaction that writes interrupt. Reads are confirmed by a quorum, also after `READONLY`."),
    Row::server("client|pause", -3, Client).flags(&["admin", "noscript", "loading", "stale"])
        .about("connection", "Stop processing commands from clients for some time")
        .note("Covers [all nodes](redis.md#manage-clients). Does not block `UNPAUSE`, gRPC clients or HTTP clients."),
    Row::server("client|redirect", 3, Client).flags(&["noscript", "loading", "stale"])
        .about("connection", "Whether this connection is told which node leads a key: MOVED, FORWARD or AUTO")
        .note("Only in raftcache. `MOVED`, `FORWARD` or `AUTO` overrides \
            [`resp.redirect`](redis.md#choose-a-plain-or-a-cluster-client) for the connection. The cluster port \
            accepts only `MOVED`."),
    Row::server("client|reply", 3, Client).flags(&["noscript", "loading", "stale"])
        .about("connection", "Instruct the server whether to reply to commands")
        .not_in_multi(),
    Row::server("client|setinfo", 4, Client).flags(&["noscript", "loading", "stale"])
        .about("connection", "Set client or connection specific info")
        .note("As in Redis 7.2."),
    Row::server("client|setname", 3, Client).flags(&["noscript", "loading", "stale"])
        .about("connection", "Set the current connection name"),
    Row::server("client|tracking", -3, Client).flags(&["noscript", "loading", "stale"])
        .about("connection", "Enable or disable server assisted client side caching support")
        .note("Covers the whole cluster. [Client-side caching](../guide/caching.md#client-side-caching) lists the differences."),
    Row::server("client|trackinginfo", 2, Client).flags(&["noscript", "loading", "stale"])
        .about("connection", "Return information about server assisted client side caching for the current connection"),
    Row::server("client|unblock", -3, Client).flags(&["admin", "noscript", "loading", "stale"])
        .about("connection", "Unblock a client blocked in a blocking command from a different connection")
        .note("Returns 0 once the pop of the [blocking command](../guide/job-queues.md#blocking-commands) has begun, because a proposed write \
            cannot be withdrawn."),
    Row::server("client|unpause", 2, Client).flags(&["admin", "noscript", "loading", "stale"])
        .about("connection", "Resume processing of clients that were paused"),
];

#[rustfmt::skip]
const CLUSTER: &[Row] = &[
    Row::server("cluster|countkeysinslot", 3, Cluster).flags(&["stale"])
        .about("cluster", "Return the number of local keys in the specified hash slot"),
    Row::server("cluster|getkeysinslot", 4, Cluster).flags(&["stale"])
        .about("cluster", "Return local key names in the specified hash slot"),
    Row::server("cluster|help", 2, Help).flags(&["loading", "stale"])
        .about("cluster", "List the subcommands"),
    Row::server("cluster|info", 2, Cluster).flags(&["stale"])
        .about("cluster", "Provides info about Redis Cluster node state")
        .note("Reports `cluster_state:fail` while a shard has no leader or quorum."),
    Row::server("cluster|keyslot", 3, Cluster).flags(&["stale"])
        .about("cluster", "Returns the hash slot of the specified key"),
    Row::server("cluster|myid", 2, Cluster).flags(&["stale"])
        .about("cluster", "Return the node id"),
    Row::server("cluster|myshardid", 2, Cluster).flags(&["stale"])
        .about("cluster", "Return the id of this node's entry in CLUSTER SHARDS")
        .note("As in Redis 7.2. Equals `CLUSTER MYID`."),
    Row::server("cluster|nodes", 2, Cluster).flags(&["stale"])
        .about("cluster", "Get Cluster config for the node")
        .note("Marks unreachable nodes with `fail?` or `fail`."),
    Row::server("cluster|replicas", 3, Cluster).flags(&["admin", "stale"])
        .about("cluster", "List the replicas of a node").note("Finds none: `CLUSTER NODES` shows every node as a master."),
    Row::server("cluster|shards", 2, Cluster).flags(&["stale"])
        .about("cluster", "Get array of cluster slots to node mappings")
        .note("Marks unreachable nodes with `fail?` or `fail`."),
    Row::server("cluster|slaves", 3, Cluster).flags(&["admin", "stale"])
        .about("cluster", "List the replicas of a node").note("Finds none: `CLUSTER NODES` shows every node as a master."),
    Row::server("cluster|slots", 2, Cluster).flags(&["stale"])
        .about("cluster", "Get array of Cluster slot to node mappings"),
];

#[rustfmt::skip]
const COMMAND: &[Row] = &[
    Row::server("command|count", 2, Command).flags(&["loading", "stale"])
        .about("server", "Get total number of Redis commands")
        .categories(&["@connection"]),
    Row::server("command|docs", -2, Command).flags(&["loading", "stale"])
        .about("server", "Get array of specific Redis command documentation")
        .categories(&["@connection"]),
    Row::server("command|getkeys", -4, Command).flags(&["loading", "stale"])
        .about("server", "Extract keys given a full Redis command")
        .categories(&["@connection"]),
    Row::server("command|getkeysandflags", -4, Command).flags(&["loading", "stale"])
        .about("server", "Extract keys and access flags given a full Redis command")
        .categories(&["@connection"]),
    Row::server("command|help", 2, Help).flags(&["loading", "stale"])
        .about("server", "List the subcommands")
        .categories(&["@connection"]),
    Row::server("command|info", -2, Command).flags(&["loading", "stale"])
        .about("server", "Get array of specific Redis command details, or all when no argument is given.")
        .categories(&["@connection"]),
    Row::server("command|list", -2, Command).flags(&["loading", "stale"])
        .about("server", "Get an array of Redis command names")
        .categories(&["@connection"]),
];

#[rustfmt::skip]
const COMMANDLOG: &[Row] = &[
    Row::server("commandlog|get", 4, CommandLog).flags(&["admin", "loading", "stale"])
        .about("server", "Return the newest entries of a log"),
    Row::server("commandlog|help", 2, Help).flags(&["loading", "stale"])
        .about("server", "List the subcommands"),
    Row::server("commandlog|len", 3, CommandLog).flags(&["admin", "loading", "stale"])
        .about("server", "Count the entries of a log"),
    Row::server("commandlog|reset", 3, CommandLog).flags(&["admin", "loading", "stale"])
        .about("server", "Empty a log"),
];

#[rustfmt::skip]
const CONFIG: &[Row] = &[
    Row::server("config|get", -3, Config).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Get the values of configuration parameters")
        .note("Knows the settings that have a true value here. Takes at most 64 patterns of 1,024 bytes."),
    Row::server("config|help", 2, Help).flags(&["loading", "stale"])
        .about("server", "List the subcommands"),
    Row::server("config|resetstat", 2, Config).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Reset the stats returned by INFO")
        .note("The counters of `/metrics` keep growing, as Prometheus requires."),
    Row::server("config|set", -4, Config).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Set configuration parameters to the given values")
        .note("Changes [some settings](redis.md#use-config-set). The others accept only their current value, \
            because a node reads them from its configuration at the start."),
];

#[rustfmt::skip]
const LATENCY: &[Row] = &[
    Row::server("latency|doctor", 2, Latency).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Name the tools that explain latency")
        .note("Finds no events, as in Redis by default. The slow log has the stages of slow requests."),
    Row::server("latency|graph", 3, Latency).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Return no graph: the latency monitor is off")
        .note("Finds no events, as in Redis by default. The slow log has the stages of slow requests."),
    Row::server("latency|help", 2, Help).flags(&["loading", "stale"])
        .about("server", "List the subcommands"),
    Row::server("latency|histogram", -2, Latency).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Return the latency histograms of commands")
        .note("Takes at most 1,024 names. Counts time as `usec` of `INFO` does."),
    Row::server("latency|history", 3, Latency).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Return no samples: the latency monitor is off")
        .note("Finds no events, as in Redis by default. The slow log has the stages of slow requests."),
    Row::server("latency|latest", 2, Latency).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Return no events: the latency monitor is off")
        .note("Finds no events, as in Redis by default. The slow log has the stages of slow requests."),
    Row::server("latency|reset", -2, Latency).flags(&["admin", "noscript", "loading", "stale"])
        .about("server", "Without effect: the latency monitor is off")
        .note("Finds no events, as in Redis by default. The slow log has the stages of slow requests."),
];

#[rustfmt::skip]
const MODULE: &[Row] = &[
    Row::server("module|help", 2, Help).flags(&["loading", "stale"])
        .about("server", "List the subcommands"),
    Row::server("module|list", 2, Module).flags(&["admin", "noscript"])
        .about("server", "List the built-in families that are modules in Redis")
        .note("Lists `bf` and `ReJSON`. `bf` has only Bloom filters."),
];

#[rustfmt::skip]
const SENTINEL: &[Row] = &[
    Row::server("sentinel|get-master-addr-by-name", 3, Sentinel).flags(&["noscript", "loading", "stale"])
        .about("connection", "Return the address of the node that clients should use").not_in_multi(),
    Row::server("sentinel|help", 2, Help).flags(&["loading", "stale"])
        .about("connection", "List the subcommands"),
    Row::server("sentinel|master", 3, Sentinel).flags(&["noscript", "loading", "stale"])
        .about("connection", "Describe that node").not_in_multi(),
    Row::server("sentinel|masters", 2, Sentinel).flags(&["noscript", "loading", "stale"])
        .about("connection", "Describe that node under each configured name").not_in_multi(),
    Row::server("sentinel|replicas", 3, Sentinel).flags(&["noscript", "loading", "stale"])
        .about("connection", "Return no replicas: every node takes writes").not_in_multi(),
    Row::server("sentinel|sentinels", 3, Sentinel).flags(&["noscript", "loading", "stale"])
        .about("connection", "List the other nodes").not_in_multi(),
    Row::server("sentinel|slaves", 3, Sentinel).flags(&["noscript", "loading", "stale"])
        .about("connection", "The same as REPLICAS").not_in_multi(),
];

#[rustfmt::skip]
const SLOWLOG: &[Row] = &[
    Row::server("slowlog|get", -2, SlowLog).flags(&["admin", "loading", "stale"])
        .about("server", "Get the slow log's entries"),
    Row::server("slowlog|help", 2, Help).flags(&["loading", "stale"])
        .about("server", "List the subcommands"),
    Row::server("slowlog|len", 2, SlowLog).flags(&["admin", "loading", "stale"])
        .about("server", "Get the slow log's length"),
    Row::server("slowlog|reset", 2, SlowLog).flags(&["admin", "loading", "stale"])
        .about("server", "Clear all entries from the slow log"),
];
