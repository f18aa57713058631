//! Parses `CONFIG SET`. A setting that cannot change accepts the value that it has.

use bytes::Bytes;
use raftcache_base::trace::SLOW_ENTRIES_MAX;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::keyspace_events::KeyspaceEvents;
use raftcache_core::cluster::pop_delivery::PopDelivery;
use raftcache_core::cluster::table::{LinearizableReads, OnMajorityLoss};
use raftcache_core::redis::parse::{is, parse_i64, printable, syntax_error};
use raftcache_core::types::{EvictionPolicy, RespValue};

use super::{KEYSPACE_EVENTS, LINEARIZABLE_READS, ON_MAJORITY_LOSS, POP_DELIVERY, settings};
use crate::resp::server::maxmemory::{self, parse_memory};
use crate::resp::shared::Resp;

const LOG_LEVELS: [&str; 5] = ["debug", "verbose", "notice", "warning", "nothing"];
const NO_INTEGER: &str = "argument couldn't be parsed into an integer";
const NO_MEMORY_VALUE: &str = "argument must be a memory value";

/// The changes of one `CONFIG SET`. The first four are the whole cluster's.
#[derive(Default)]
pub(in crate::resp) struct ConfigChange {
    pub(in crate::resp) eviction: EvictionChange,
    pub(in crate::resp) keyspace_events: Option<KeyspaceEvents>,
    pub(in crate::resp) pop_delivery: Option<PopDelivery>,
    pub(in crate::resp) on_majority_loss: Option<OnMajorityLoss>,
    pub(super) reads: Option<LinearizableReads>,
    pub(super) log_level: Option<Bytes>,
    pub(super) slow_threshold_us: Option<i64>,
    pub(super) slow_entries_max: Option<usize>,
}

fn failed(name: &str, problem: &str) -> RespValue {
    RespValue::error(format!(
        "ERR CONFIG SET failed (possibly related to argument '{name}') - {problem}"
    ))
}

impl ConfigChange {
    /// As Redis does, checks all names before any value.
    pub(super) fn parse(resp: &Resp, args: &[Bytes]) -> Result<Self, RespValue> {
        let (pairs, []) = args.as_chunks::<2>() else { return Err(syntax_error()) };
        let settings = settings(resp);
        let mut named = Vec::new();
        for [name, _] in pairs {
            let Some(setting) = settings.iter().find(|(known, _)| is(name, known)) else {
                return Err(RespValue::error(format!(
                    "ERR Unknown option or number of arguments for CONFIG SET - '{}'",
                    printable(name)
                )));
            };
            if named.contains(&setting) {
                return Err(failed(&printable(name), "duplicate parameter"));
            }
            named.push(setting);
        }
        let mut change = ConfigChange::default();
        for ((name, current), [_, value]) in named.into_iter().zip(pairs) {
            change.add(resp, name, current, value).map_err(|problem| failed(name, &problem))?;
        }
        // A filter is checked only when it is set, which is after the other changes.
        let is_filter = |text: &Bytes| !LOG_LEVELS.iter().any(|level| is(text, level));
        if pairs.len() > 1 && change.log_level.as_ref().is_some_and(is_filter) {
            let levels = LOG_LEVELS.join(", ");
            return Err(failed(
                "loglevel",
                &format!("argument(s) must be one of the following: {levels}"),
            ));
        }
        Ok(change)
    }

    /// This node's table may be behind. So a setting of the cluster goes to the controller even if it seems unchanged,
    /// unless the cluster's level allows no change.
    fn add(&mut self, resp: &Resp, name: &str, current: &str, value: &Bytes) -> Result<(), String> {
        let table = resp.front.table();
        let text = String::from_utf8_lossy(value);
        match name {
            "maxmemory" => {
                let bytes = parse_memory(&text).ok_or(NO_MEMORY_VALUE)?;
                maxmemory::set_size(&mut self.eviction, bytes, &table, resp.node)?;
            }
            "maxmemory-policy" => self.eviction.policy = Some(text.parse::<EvictionPolicy>()?),
            KEYSPACE_EVENTS => self.keyspace_events = Some(text.parse::<KeyspaceEvents>()?),
            POP_DELIVERY => {
                let choices = [PopDelivery::AtMostOnce, PopDelivery::AtLeastOnce];
                self.pop_delivery = Some(one_of(choices, value)?);
            }
            ON_MAJORITY_LOSS => {
                let action = one_of([OnMajorityLoss::Empty, OnMajorityLoss::Wait], value)?;
                let may_differ = resp.front.service.level().has_waiting_by_default()
                    || action != table.formed.on_majority_loss;
                self.on_majority_loss = may_differ.then_some(action);
            }
            LINEARIZABLE_READS => {
                let choices = [LinearizableReads::Quorum, LinearizableReads::Lease];
                self.reads = Some(one_of(choices, value)?);
            }
            "loglevel" => self.log_level = Some(value.clone()),
            "slowlog-log-slower-than" | "commandlog-execution-slower-than" => {
                self.slow_threshold_us = Some(integer(value, -1, i64::MAX)?);
            }
            "slowlog-max-len" | "commandlog-slow-execution-max-len" => {
                self.slow_entries_max = Some(integer(value, 0, SLOW_ENTRIES_MAX as i64)? as usize);
            }
            // A node always defragments. Scripts that set Redis's default must keep working.
            "activedefrag" if is(value, "no") => {}
            _ if is_current(name, current, &text)? => {}
            _ => return Err("can't set immutable config".to_owned()),
        }
        Ok(())
    }
}

fn one_of<T: Copy + ToString>(choices: [T; 2], value: &[u8]) -> Result<T, String> {
    choices.into_iter().find(|choice| is(value, &choice.to_string())).ok_or_else(|| {
        let names = choices.map(|choice| choice.to_string()).join(", ");
        format!("argument(s) must be one of the following: {names}")
    })
}

fn integer(value: &[u8], min: i64, max: i64) -> Result<i64, String> {
    match parse_i64(value) {
        Ok(number) if (min..=max).contains(&number) => Ok(number),
        Ok(_) => Err(format!("argument must be between {min} and {max} inclusive")),
        Err(_) => Err(NO_INTEGER.to_owned()),
    }
}

/// Whether `text` is a spelling of the setting's `current` value.
fn is_current(name: &str, current: &str, text: &str) -> Result<bool, &'static str> {
    let is_flag = |text: &str| is(text.as_bytes(), "yes") || is(text.as_bytes(), "no");
    if name == "proto-max-bulk-len" {
        Ok(parse_memory(text).ok_or(NO_MEMORY_VALUE)?.to_string() == current)
    } else if let Ok(number) = current.parse::<i64>() {
        Ok(text.parse::<i64>().map_err(|_| NO_INTEGER)? == number)
    } else if is_flag(current) && !is_flag(text) && name != "appendfsync" {
        Err("argument must be 'yes' or 'no'")
    } else {
        Ok(text.trim().eq_ignore_ascii_case(current))
    }
}
