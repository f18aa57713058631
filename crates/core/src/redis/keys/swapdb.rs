//! `SWAPDB`. It runs as a script does, in a batch over all shards (docs/adr/0019-cross-shard.md).

use bytes::Bytes;

use crate::redis::cause::{Cause, causes};
use crate::redis::parse::{database, parse_i64};
use crate::redis::plan::{Context, Plan};
use crate::redis::row::Row;
use crate::redis::scripts;
use crate::types::RespValue;
use crate::types::commands::SwapDatabases;

causes! {
    SWAPDB = 111, [("swapdb", 0)], Same;
}

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::typed("swapdb", 3, plan).flags(&["write", "fast"]).categories(&["@keyspace", "@dangerous"])
        .about("server", "Exchange the keys of two databases")
        .note("Atomic over all shards. It moves every key of both databases, and all other commands \
            [wait meanwhile](redis.md#swap-databases)."),
];

/// `SWAPDB index1 index2`.
fn plan(row: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    match parse(args)? {
        Some(_) => scripts::as_script(row, args, context),
        None => Ok(Plan::Reply(RespValue::OK)),
    }
}

/// `None` if the command line names one database twice.
///
/// # Errors
/// Redis's texts.
pub(crate) fn parse(args: &[Bytes]) -> Result<Option<SwapDatabases>, RespValue> {
    for (arg, place) in args[1..].iter().zip(["first", "second"]) {
        if !parse_i64(arg).is_ok_and(|number| i32::try_from(number).is_ok()) {
            return Err(RespValue::error(format!("ERR invalid {place} DB index")));
        }
    }
    Ok(SwapDatabases::new(database(&args[1])?, database(&args[2])?))
}
