//! The first election of a group: a replica learns the members before it votes.
//!
//! openraft's `initialize` refuses a replica that has voted, and one that knows no members never campaigns. A first
//! candidate that went away between its votes and its first append would leave a group that can never elect. So its
//! request carries entry 0, which names the members and is the same whoever writes it.

use openraft::raft::AppendEntriesRequest;
use raftcache_base::transport::PeerRefusal;

use super::peer_frames::refuse;
use super::{Replica, StateMachine};
use crate::formats::frame_codec::decode;
use crate::messages::RequestVote;
use crate::types::{Entry, first_log_id, vote_for_nobody};

impl<M: StateMachine> Replica<M> {
    /// Stores entry 0, which follows the vote request of a candidate that has no other entry. Returns the request.
    pub(super) async fn learn_members(&self, payload: &[u8]) -> Result<RequestVote, PeerRefusal> {
        let (mut request, entry): (RequestVote, Entry) =
            decode(payload, "first vote").map_err(refuse)?;
        if entry.log_id != first_log_id() {
            return Err(PeerRefusal(format!("{} is not the first entry", entry.log_id)));
        }
        let (vote, entries) = (vote_for_nobody(), vec![entry]);
        let append = AppendEntriesRequest { vote, prev_log_id: None, entries, leader_commit: None };
        // Any real vote is higher, and the append then changes nothing.
        if self.inner.raft.append_entries(append).await.map_err(refuse)?.is_ok() {
            // Past the lease that openraft grants with every append. No real lease is at risk: a leader serves only
            // once a majority has an entry of its term, and those refuse this candidate for its log.
            request.leadership_transfer = true;
        }
        Ok(request)
    }
}
