//! The command table of the Sentinel port.

use std::sync::LazyLock;

use super::command_table;
use super::row::Row;
use super::server::ServerCommand;

/// The commands that a Sentinel shares with a data port.
const SHARED: &str = "acl auth client command hello info ping psubscribe publish punsubscribe quit role subscribe unsubscribe";

const fn row(name: &'static str, arity: i32, summary: &'static str) -> Row {
    Row::server(name, arity, ServerCommand::Sentinel).flags(&["admin"]).about("sentinel", summary)
}

const SUBCOMMANDS: &[Row] = &[
    row("sentinel|ckquorum", 3, "Check that a majority of the nodes is reachable"),
    row("sentinel|config", -3, "Read the Sentinel's settings"),
    row("sentinel|debug", -2, "Refused: the periods are fixed"),
    row("sentinel|failover", 3, "Refused: put the master's node into maintenance"),
    row("sentinel|flushconfig", 2, "Do nothing: there is no state to save"),
    row("sentinel|get-master-addr-by-name", 3, "Return the master's address"),
    row("sentinel|help", 2, "List the subcommands"),
    row("sentinel|info-cache", -3, "Return the roles of the master and its replicas"),
    row("sentinel|is-master-down-by-addr", 6, "Tell whether the master is down"),
    row("sentinel|master", 3, "Describe the master"),
    row("sentinel|masters", 2, "Describe the master under each configured name"),
    row("sentinel|monitor", 6, "Refused: set sentinel.master_names"),
    row("sentinel|myid", 2, "Return this Sentinel's id"),
    row("sentinel|pending-scripts", 2, "Return no scripts"),
    row("sentinel|remove", 3, "Refused: set sentinel.master_names"),
    row("sentinel|replicas", 3, "Describe the replicas"),
    row("sentinel|reset", 3, "Count the matching names; removed nodes are forgotten without it"),
    row("sentinel|sentinels", 3, "Describe the other Sentinels"),
    row("sentinel|set", -5, "Refused: the cluster manages its failover"),
    row("sentinel|simulate-failure", -3, "Refused: it would stop the node"),
    row("sentinel|slaves", 3, "The same as REPLICAS"),
];

/// `SENTINEL` with all subcommands of Redis 7.0. The plain port has only those that find a master.
pub static SENTINEL: Row =
    row("sentinel", -2, "A container for the commands of Sentinel").subcommands(SUBCOMMANDS);

pub fn commands() -> &'static [&'static Row] {
    static ALL: LazyLock<Vec<&'static Row>> = LazyLock::new(|| {
        let find = |name: &str| command_table::find(name.as_bytes()).expect("a data port has it");
        SHARED.split(' ').map(find).chain([&SENTINEL]).collect()
    });
    &ALL
}
