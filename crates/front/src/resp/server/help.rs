//! `HELP` of the containers, in the form of Redis 7.0, naming what is served here.

use raftcache_core::redis::row::Row;
use raftcache_core::types::RespValue;

/// The reply of a `HELP` subcommand.
pub(super) fn of(command: &Row) -> RespValue {
    let container = command.name.split('|').next().unwrap_or_default();
    help(container).unwrap_or_else(|| RespValue::error(format!("ERR '{container}' has no help")))
}

/// The lines before Redis's last ones. `None` for a container that answers its own.
fn lines(container: &str) -> Option<&'static [&'static str]> {
    Some(match container {
        "acl" => ACL,
        "client" => CLIENT,
        "cluster" => CLUSTER,
        "command" => COMMAND,
        "config" => CONFIG,
        "latency" => LATENCY,
        "pubsub" => PUBSUB,
        "sentinel" => SENTINEL,
        "slowlog" => SLOWLOG,
        _ => return None,
    })
}

/// The answer to `container HELP`.
fn help(container: &str) -> Option<RespValue> {
    let all = lines(container)?.iter().chain(&["HELP", "    Prints this help."]);
    Some(RespValue::Array(all.map(|line| RespValue::Simple(line)).collect()))
}

const ACL: &[&str] = &[
    "ACL <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CAT [<category>]",
    "    List the categories, or the commands of one.",
    "DELUSER <user> [<user> ...]",
    "    Remove users from the cluster.",
    "DRYRUN <user> <command> [<arg> ...]",
    "    Tell whether the user may run the command.",
    "GENPASS [<bits>]",
    "    Return a random password, of 256 bits by default.",
    "GETUSER <user>",
    "    Return the rules of a user.",
    "LIST",
    "    Return all users, as the lines of an ACL file.",
    "LOAD",
    "    Refused; a node reads auth.acl_file when it starts.",
    "LOG [<count> | RESET]",
    "    Return or forget the requests that this node has denied.",
    "SAVE",
    "    Do nothing; the cluster stores every change.",
    "SETUSER <user> [<rule> ...]",
    "    Create or change a user on all nodes.",
    "USERS",
    "    Return the names of all users.",
    "WHOAMI",
    "    Return the user of this connection.",
];

const CLIENT: &[&str] = &[
    "CLIENT <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CACHING (YES|NO)",
    "    Track the keys of the next command in OPTIN mode, or skip them in OPTOUT mode.",
    "GETREDIR",
    "    Return the client ID we are redirecting to when tracking is enabled.",
    "GETNAME",
    "    Return the name of the current connection.",
    "ID",
    "    Return the ID of the current connection.",
    "INFO",
    "    Return information about the current client connection.",
    "KILL <ip:port>",
    "    Close the connection of the client at <ip:port>.",
    "KILL <option> <value> [<option> <value> [...]]",
    "    Close connections of this node. Options are: ADDR, LADDR, ID, TYPE, USER, SKIPME",
    "LIST [TYPE <type> | ID <id> [<id> ...] | ADDR <ip:port>]",
    "    Return information about client connections of this node.",
    "PAUSE <timeout> [WRITE|ALL]",
    "    Have the Redis clients of this node wait, or those that write, for <timeout> milliseconds.",
    "REDIRECT (AUTO|MOVED|FORWARD)",
    "    Choose whether this connection is told which node leads a key.",
    "REPLY (ON|OFF|SKIP)",
    "    Control the replies sent to the current connection.",
    "SETINFO (LIB-NAME|LIB-VER) <value>",
    "    Tell the name or the version of the client's library.",
    "SETNAME <name>",
    "    Assign the name <name> to the current connection.",
    "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> ...] [OPTIN] [OPTOUT] [NOLOOP]",
    "    Receive invalidation messages for a client-side cache.",
    "TRACKINGINFO",
    "    Report tracking status for the current connection.",
    "UNBLOCK <clientid> [TIMEOUT|ERROR]",
    "    Answers 0: no command blocks a client.",
    "UNPAUSE",
    "    Stop the current client pause.",
    "NO-EVICT (ON|OFF)",
    "    Accepted; no client connection is ever evicted.",
    "NO-TOUCH (ON|OFF)",
    "    Accepted; the reads of all clients count alike.",
];

const CLUSTER: &[&str] = &[
    "CLUSTER <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "COUNTKEYSINSLOT <slot>",
    "    Return the number of keys in <slot>.",
    "GETKEYSINSLOT <slot> <count>",
    "    Return key names in a slot, wherever it is led.",
    "INFO",
    "    Return information about the cluster.",
    "KEYSLOT <key>",
    "    Return the hash slot for <key>.",
    "MYID",
    "    Return the node id.",
    "NODES",
    "    Return cluster configuration seen by node. Output format:",
    "    <id> <ip:port> <flags> <master> <pings> <pongs> <epoch> <link> <slot> ...",
    "SLOTS",
    "    Return information about slots range mappings. Each range is made of:",
    "    start, end, master and replicas IP addresses, ports and ids",
    "SHARDS",
    "    Return information about slot range mappings and the nodes associated with them.",
];

const COMMAND: &[&str] = &[
    "COMMAND <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "(no subcommand)",
    "    Return details about all commands.",
    "COUNT",
    "    Return the total number of commands in this server.",
    "LIST [FILTERBY (MODULE <name>|ACLCAT <category>|PATTERN <pattern>)]",
    "    Return a list of all commands in this server.",
    "INFO [<command-name> ...]",
    "    Return details about multiple commands.",
    "    If no command names are given, details for all commands are returned.",
    "DOCS [<command-name> ...]",
    "    Return documentation details about multiple commands.",
    "    If no command names are given, documentation details for all",
    "    commands are returned.",
    "GETKEYS <full-command>",
    "    Return the keys from a full command.",
    "GETKEYSANDFLAGS <full-command>",
    "    Return the keys and the access flags from a full command.",
];

const LATENCY: &[&str] = &[
    "LATENCY <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "HISTOGRAM [<command> ...]",
    "    Return cumulative latency histograms of these commands, or of all.",
    "HISTORY <event>",
    "LATEST",
    "RESET [<event> ...]",
    "    Find no events; the latency monitor is off. Use SLOWLOG.",
];

const SLOWLOG: &[&str] = &[
    "SLOWLOG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "GET [<count>]",
    "    Return this node's newest <count> entries (default: 10, -1 means all).",
    "    Each has id, timestamp, microseconds, arguments, client address and client name.",
    "    The last argument says where the time went.",
    "LEN",
    "    Return the length of the slowlog.",
    "RESET",
    "    Reset the slowlog.",
];

const CONFIG: &[&str] = &[
    "CONFIG <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "GET <pattern> [<pattern> ...]",
    "    Return parameters matching the glob-like <pattern> and their values.",
    "SET <directive> <value>",
    "    Only loglevel and slowlog-*: other settings are in the node's configuration file.",
    "RESETSTAT",
    "    Accepted without effect: statistics are counters in /metrics.",
];

const PUBSUB: &[&str] = &[
    "PUBSUB <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CHANNELS [<pattern>]",
    "    List the channels that have subscribers.",
    "NUMPAT",
    "    Count the patterns that have subscribers.",
    "NUMSUB [<channel> ...]",
    "    Count the subscribers of each channel, without those of patterns.",
    "SHARDCHANNELS [<pattern>]",
    "    List the sharded channels that have subscribers.",
    "SHARDNUMSUB [<channel> ...]",
    "    Count the subscribers of each sharded channel.",
];

const SENTINEL: &[&str] = &[
    "SENTINEL <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "GET-MASTER-ADDR-BY-NAME <name>",
    "    Return the address of the node that clients should use.",
    "MASTER <name>",
    "    Describe that node.",
    "MASTERS",
    "    Describe that node under each configured name.",
    "REPLICAS <name>",
    "    Return no replicas: every node takes writes.",
    "SENTINELS <name>",
    "    List the other nodes.",
    "SLAVES <name>",
    "    The same as REPLICAS.",
];

#[cfg(test)]
mod tests {
    use raftcache_core::redis::command_table;

    use super::*;

    #[test]
    fn each_subcommand_is_named_and_no_other() {
        for container in ["client", "cluster", "command", "config", "pubsub", "sentinel"] {
            let named: Vec<String> = lines(container)
                .expect("it has help")
                .iter()
                .skip(1)
                .filter(|line| !line.starts_with([' ', '(']))
                .filter_map(|line| line.split(' ').next())
                .map(|word| format!("{container}|{}", word.to_ascii_lowercase()))
                .collect();
            let served =
                command_table::find(container.as_bytes()).expect("listed").subcommands.iter();
            for sub in served.filter(|sub| !sub.name.ends_with("|help")) {
                assert!(named.iter().any(|name| name == sub.name), "{}", sub.name);
            }
            for name in &named {
                assert!(command_table::subcommands().any(|sub| sub.name == name), "{name}");
            }
            let Some(RespValue::Array(answer)) = help(container) else { panic!("lines") };
            assert_eq!(answer.last(), Some(&RespValue::Simple("    Prints this help.")));
        }
        assert_eq!(help("object"), None);
    }
}
