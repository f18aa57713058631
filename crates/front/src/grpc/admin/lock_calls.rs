//! The calls that list and break locks.

use raftcache_client::pb;
use raftcache_core::types::Version;
use tonic::{Request, Response, Status};

use super::AdminGrpc;
use crate::admin::locks::{LockBreak, LockFilter};

impl AdminGrpc {
    pub(super) async fn list_locks(
        &self,
        request: Request<pb::LockListRequest>,
    ) -> Result<Response<pb::LockListResponse>, Status> {
        let (call, message) = self.split_as(request, String::new());
        let filter = LockFilter {
            prefix: message.prefix,
            database: message.database.map(u64::from),
            cursor: Some(message.cursor).filter(|cursor| !cursor.is_empty()),
            count: (message.count != 0).then_some(message.count as usize),
        };
        let json = self.json(filter.page(call.sender(), &*self.admin, call.deadline).await)?;
        Ok(self.answer(pb::LockListResponse { json }))
    }

    pub(super) async fn break_lock(
        &self,
        request: Request<pb::LockBreakRequest>,
    ) -> Result<Response<pb::LockBreakResponse>, Status> {
        let (call, message) = self.split_as(request, String::new());
        let pb::LockBreakRequest { key, database, token, grace_ms } = message;
        let order =
            LockBreak { key, database: database.into(), token: token.map(Version), grace_ms };
        let json = self.json(order.perform(call.sender(), &*self.admin, call.deadline).await)?;
        Ok(self.answer(pb::LockBreakResponse { json }))
    }
}
