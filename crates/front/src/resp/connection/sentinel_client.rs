//! The end of a connection to `listen.resp_sentinel`. `sentinel/data_clients.rs` decides when it comes.

use super::RespConnection;
use crate::resp::sentinel::data_clients::SentinelDataPermit;

impl RespConnection {
    pub(in crate::resp) async fn serve_sentinel_client(mut self, permit: SentinelDataPermit) {
        let close_at_once = permit.close_at_once.clone();
        self.sentinel_permit = Some(permit);
        close_at_once.run_until_cancelled(Box::pin(self.serve())).await;
    }

    /// Whether a batch with errors should end the connection without replies, so that its client repeats it at another
    /// node. Late reports alone are no reason: Raft must have lost a quorum too.
    #[cold]
    pub(super) fn should_fail_over(&self) -> bool {
        let front = &self.resp.front;
        self.sentinel_permit.is_some()
            && self.resp.sentinel.port.view().is_cut_off
            && !front.table().active_shards().all(|shard| front.service.has_quorum(shard))
    }
}
