//! `SORT` and `SWAPDB`. They use keys that they do not name, so they run here even outside Lua.

use bytes::Bytes;

use super::{ScriptRun, stopped};
use crate::redis::error_reply::error_reply;
use crate::redis::lowering::Lowered;
use crate::redis::plan::{Context, Plan};
use crate::redis::row::Row;
use crate::redis::sort::{self, SortCaller, SortHost};
use crate::redis::swapdb;
use crate::types::commands::StopCause;
use crate::types::{Consistency, Level, Refusal, RespValue};

impl ScriptRun<'_> {
    pub(super) fn sort(&mut self, row: &'static Row, args: &[Bytes]) -> Result<RespValue, Refusal> {
        let may_read_all_keys =
            self.user.as_ref().is_none_or(|(_, rights)| rights.reads_all_keys_in(row, args));
        let caller = SortCaller { may_read_all_keys, is_lua: self.is_lua };
        let (limits, consistency) = (self.settings.limits, Consistency::Linearizable);
        let context = Context { limits: &limits, now_ms: 0, consistency, database: self.database };
        let mut host = HostedSort { run: self, bytes: 0, refusal: None };
        let reply =
            sort::run((row, args), caller, &mut host, &context).unwrap_or_else(|error| error);
        host.refusal.map_or(Ok(reply), Err)
    }

    pub(super) fn swap_databases(&mut self, args: &[Bytes]) -> Result<RespValue, Refusal> {
        let allowed = self.level.allows(Level::THREE).map_err(|error| error_reply(&error));
        Ok(match allowed.and_then(|()| swapdb::parse(args)) {
            Ok(Some(swap)) if !self.keys.swap(swap)? => {
                RespValue::error("ERR SWAPDB is not allowed in cluster mode")
            }
            Ok(_) => RespValue::OK,
            Err(error) => error,
        })
    }
}

struct HostedSort<'a, 'b> {
    run: &'a mut ScriptRun<'b>,
    bytes: usize,
    /// It replaces the sort's reply.
    refusal: Option<Refusal>,
}

impl HostedSort<'_, '_> {
    fn refuse(&mut self, refusal: Refusal) -> RespValue {
        self.refusal = Some(refusal);
        RespValue::Null
    }
}

impl SortHost for HostedSort<'_, '_> {
    fn run_plans(&mut self, plans: Vec<Plan>) -> Result<Vec<RespValue>, RespValue> {
        let mut steps = Vec::with_capacity(plans.len());
        let lowered = Vec::from_iter(plans.into_iter().map(|plan| plan.lower(&mut steps)));
        let results = self.run.check_time().and_then(|()| self.run.planned_steps(steps));
        let mut results = results.map_err(|refusal| self.refuse(refusal))?.into_iter();
        let render = |lowered| match lowered {
            Lowered::Joined(reply) => reply.render(&mut results),
            _ => unreachable!("a sort plans only steps"),
        };
        Ok(lowered.into_iter().map(render).collect())
    }

    fn charge_memory(&mut self, bytes: usize) -> Result<(), RespValue> {
        let bytes_max = self.run.settings.limits.script_memory_max;
        self.bytes = self.bytes.saturating_add(bytes);
        match self.bytes > bytes_max {
            true => Err(self.refuse(stopped(StopCause::Memory, bytes_max))),
            false => Ok(()),
        }
    }
}
