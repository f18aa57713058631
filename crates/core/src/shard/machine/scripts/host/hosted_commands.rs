//! `SORT` and `SWAPDB`. They use keys that they do not name, so they run here even outside Lua.

use bytes::Bytes;

use super::{ScriptRun, stopped};
use crate::redis::keys::sort::{self, SortCaller, SortHost};
use crate::redis::keys::swapdb;
use crate::redis::plan::{Context, Plan};
use crate::redis::row::Row;
use crate::types::commands::StopCause;
use crate::types::{Consistency, Refusal, RespValue};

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
        Ok(match swapdb::parse(args) {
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
    fn run_plan(&mut self, plan: Plan) -> Result<RespValue, RespValue> {
        let Plan::Step { step, render } = plan else { unreachable!("a sort plans only calls") };
        let result = self.run.check_time().and_then(|()| self.run.planned_step(step));
        result.map(render).map_err(|refusal| self.refuse(refusal))
    }

    fn look_up(
        &mut self,
        keys: Vec<Bytes>,
        field: Option<&[u8]>,
    ) -> Result<Vec<Option<Bytes>>, RespValue> {
        let values = self.run.check_time().and_then(|()| self.run.keys.look_up(keys, field));
        values.map_err(|refusal| self.refuse(refusal))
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
