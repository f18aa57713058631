//! The bytes of openraft's types on disk and on the wire: structs of ours, in postcard. An upgrade of openraft may
//! change the conversions here, but never the structs. `tests::golden_bytes` fixes the bytes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::raft::{
    SnapshotResponse, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
    VoteResponse,
};
use raftcache_core::types::wire::Error;
use raftcache_core::types::{NodeId, ReplicaId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::messages::RequestVote;
use crate::types::{
    Entry, LogId, Membership, Payload, SnapshotMeta, StoredMembership, TypeConfig, Vote, log_id,
    member_nodes, replica_nodes, term_of,
};

/// A Raft value that is stored or sent.
pub trait Recorded: Sized {
    /// The struct of ours that defines the bytes.
    type Record: Serialize + DeserializeOwned;

    fn to_record(&self) -> Self::Record;

    /// `None` if no replica writes such a record.
    fn from_record(record: Self::Record) -> Option<Self>;
}

/// Encodes any Raft message other than an append, a membership, or a snapshot's metadata.
pub fn encode<T: Recorded>(message: &T) -> Bytes {
    postcard::to_vec(&message.to_record()).expect("records are plain data").into()
}

/// The inverse of `encode`; `what` names the message in errors. Ignores trailing bytes: an entry may follow a vote
/// request.
pub fn decode<T: Recorded>(bytes: &[u8], what: &'static str) -> Result<T, Error> {
    postcard::from_bytes(bytes).ok().and_then(T::from_record).ok_or(Error::Malformed { what })
}

impl<T: Recorded> Recorded for Option<T> {
    type Record = Option<T::Record>;

    fn to_record(&self) -> Self::Record {
        self.as_ref().map(T::to_record)
    }

    fn from_record(record: Self::Record) -> Option<Self> {
        record.map_or(Some(None), |record| T::from_record(record).map(Some))
    }
}

impl<A: Recorded, B: Recorded> Recorded for (A, B) {
    type Record = (A::Record, B::Record);

    fn to_record(&self) -> Self::Record {
        (self.0.to_record(), self.1.to_record())
    }

    fn from_record((a, b): Self::Record) -> Option<Self> {
        Some((A::from_record(a)?, B::from_record(b)?))
    }
}

#[derive(Serialize, Deserialize)]
pub struct LogIdRecord {
    term: u64,
    index: u64,
}

impl Recorded for LogId {
    type Record = LogIdRecord;

    fn to_record(&self) -> LogIdRecord {
        LogIdRecord { term: term_of(self), index: self.index }
    }

    fn from_record(record: LogIdRecord) -> Option<Self> {
        Some(log_id(record.term, record.index))
    }
}

#[derive(Serialize, Deserialize)]
pub struct VoteRecord {
    term: u64,
    /// Always present.
    voted_for: Option<ReplicaId>,
    committed: bool,
}

impl Recorded for Vote {
    type Record = VoteRecord;

    fn to_record(&self) -> VoteRecord {
        let (term, voted_for) = (self.leader_id.term, Some(self.leader_id.voted_for));
        VoteRecord { term, voted_for, committed: self.committed }
    }

    fn from_record(VoteRecord { term, voted_for, committed }: VoteRecord) -> Option<Self> {
        let new = if committed { Vote::new_committed } else { Vote::new };
        Some(new(term, voted_for?))
    }
}

#[derive(Serialize, Deserialize)]
pub struct MembershipRecord {
    /// Two sets in a joint configuration.
    voters: Vec<BTreeSet<ReplicaId>>,
    /// The node of each voter and learner.
    nodes: BTreeMap<ReplicaId, NodeId>,
}

impl Recorded for Membership {
    type Record = MembershipRecord;

    fn to_record(&self) -> MembershipRecord {
        MembershipRecord { voters: self.get_joint_config().clone(), nodes: member_nodes(self) }
    }

    fn from_record(record: MembershipRecord) -> Option<Self> {
        if record.voters.iter().any(BTreeSet::is_empty) {
            return None;
        }
        Membership::new(record.voters, replica_nodes(record.nodes)).ok()
    }
}

#[derive(Serialize, Deserialize)]
pub struct SnapshotMetaRecord {
    last: Option<LogIdRecord>,
    membership_id: Option<LogIdRecord>,
    membership: MembershipRecord,
    /// Always empty.
    snapshot_id: String,
}

impl Recorded for SnapshotMeta {
    type Record = SnapshotMetaRecord;

    fn to_record(&self) -> SnapshotMetaRecord {
        SnapshotMetaRecord {
            last: self.last_log_id.to_record(),
            membership_id: self.last_membership.log_id().to_record(),
            membership: self.last_membership.membership().to_record(),
            snapshot_id: String::new(),
        }
    }

    fn from_record(record: SnapshotMetaRecord) -> Option<Self> {
        let last_membership = StoredMembership::new(
            Recorded::from_record(record.membership_id)?,
            Recorded::from_record(record.membership)?,
        );
        Some(SnapshotMeta { last_log_id: Recorded::from_record(record.last)?, last_membership })
    }
}

/// The order of the variants gives their tags.
#[derive(Serialize, Deserialize)]
pub enum PayloadRecord {
    Blank,
    Normal(Bytes),
    Membership(MembershipRecord),
}

/// The encoding of an entry that follows a vote request. Logs and appends use `entry_codec`.
impl Recorded for Entry {
    type Record = (LogIdRecord, PayloadRecord);

    fn to_record(&self) -> Self::Record {
        let payload = match &self.payload {
            EntryPayload::Blank => PayloadRecord::Blank,
            EntryPayload::Normal(payload) => PayloadRecord::Normal(payload.0.clone()),
            EntryPayload::Membership(members) => PayloadRecord::Membership(members.to_record()),
        };
        (self.log_id.to_record(), payload)
    }

    fn from_record((id, payload): Self::Record) -> Option<Self> {
        let payload = match payload {
            PayloadRecord::Blank => EntryPayload::Blank,
            PayloadRecord::Normal(bytes) => EntryPayload::Normal(Payload(bytes)),
            PayloadRecord::Membership(members) => {
                EntryPayload::Membership(Recorded::from_record(members)?)
            }
        };
        Some(Entry { log_id: Recorded::from_record(id)?, payload })
    }
}

#[derive(Serialize, Deserialize)]
pub struct VoteRequestRecord {
    vote: VoteRecord,
    last: Option<LogIdRecord>,
    leadership_transfer: bool,
}

impl Recorded for RequestVote {
    type Record = VoteRequestRecord;

    fn to_record(&self) -> VoteRequestRecord {
        let (vote, last) = (self.vote.to_record(), self.last_log_id.to_record());
        VoteRequestRecord { vote, last, leadership_transfer: self.leadership_transfer }
    }

    fn from_record(record: VoteRequestRecord) -> Option<Self> {
        let (vote, last_log_id) = Recorded::from_record((record.vote, record.last))?;
        Some(RequestVote { vote, last_log_id, leadership_transfer: record.leadership_transfer })
    }
}

#[derive(Serialize, Deserialize)]
pub struct VoteResponseRecord {
    vote: VoteRecord,
    granted: bool,
    last: Option<LogIdRecord>,
}

impl Recorded for VoteResponse<TypeConfig> {
    type Record = VoteResponseRecord;

    fn to_record(&self) -> VoteResponseRecord {
        let (vote, last) = (self.vote.to_record(), self.last_log_id.to_record());
        VoteResponseRecord { vote, granted: self.vote_granted, last }
    }

    fn from_record(record: VoteResponseRecord) -> Option<Self> {
        let (vote, last_log_id) = Recorded::from_record((record.vote, record.last))?;
        Some(VoteResponse { vote, vote_granted: record.granted, last_log_id })
    }
}

#[derive(Serialize, Deserialize)]
pub struct TransferRecord {
    from: VoteRecord,
    to: ReplicaId,
    last: Option<LogIdRecord>,
}

impl Recorded for TransferLeaderRequest<TypeConfig> {
    type Record = TransferRecord;

    fn to_record(&self) -> TransferRecord {
        let last = self.last_log_id().map(Recorded::to_record);
        TransferRecord { from: self.from_leader().to_record(), to: *self.to_node_id(), last }
    }

    fn from_record(record: TransferRecord) -> Option<Self> {
        let (from, last) = Recorded::from_record((record.from, record.last))?;
        Some(TransferLeaderRequest::new(from, record.to, last))
    }
}

/// Each variant has the expected value, then the actual one. The order of the variants gives their tags.
#[derive(Serialize, Deserialize)]
pub enum TransferRefusalRecord {
    VoteChanged(VoteRecord, VoteRecord),
    LogNotFlushed(Option<LogIdRecord>, Option<LogIdRecord>),
}

impl Recorded for TransferLeaderResponse<TypeConfig> {
    type Record = Result<(), TransferRefusalRecord>;

    fn to_record(&self) -> Self::Record {
        self.as_ref().copied().map_err(|error| match error {
            TransferLeaderError::VoteChanged { expected, actual } => {
                TransferRefusalRecord::VoteChanged(expected.to_record(), actual.to_record())
            }
            TransferLeaderError::LogNotFlushed { expected, actual } => {
                TransferRefusalRecord::LogNotFlushed(expected.to_record(), actual.to_record())
            }
        })
    }

    fn from_record(record: Self::Record) -> Option<Self> {
        Some(match record {
            Ok(()) => Ok(()),
            Err(TransferRefusalRecord::VoteChanged(expected, actual)) => {
                let (expected, actual) = Recorded::from_record((expected, actual))?;
                Err(TransferLeaderError::VoteChanged { expected, actual })
            }
            Err(TransferRefusalRecord::LogNotFlushed(expected, actual)) => {
                let (expected, actual) = Recorded::from_record((expected, actual))?;
                Err(TransferLeaderError::LogNotFlushed { expected, actual })
            }
        })
    }
}

impl Recorded for SnapshotResponse<TypeConfig> {
    type Record = VoteRecord;

    fn to_record(&self) -> VoteRecord {
        self.vote.to_record()
    }

    fn from_record(record: VoteRecord) -> Option<Self> {
        Recorded::from_record(record).map(SnapshotResponse::new)
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use raftcache_core::types::wire::hex;

    use super::*;
    use crate::types::ReplicaNode;

    fn check<T: Recorded + PartialEq + Debug>(value: &T, golden: &str) {
        let bytes = encode(value);
        assert_eq!(hex(&bytes), golden.replace(' ', ""), "{value:?}");
        assert_eq!(decode::<T>(&bytes, "record").as_ref(), Ok(value));
        for len in 0..bytes.len() {
            assert!(decode::<T>(&bytes[..len], "record").is_err(), "{value:?} cut at {len}");
        }
    }

    /// A joint configuration with a learner.
    fn joint() -> Membership {
        let nodes = [1, 2, 300].map(|id| (ReplicaId(id), ReplicaNode { node: NodeId(id + 4) }));
        let voters = vec![BTreeSet::from([ReplicaId(1)]), [ReplicaId(1), ReplicaId(2)].into()];
        Membership::new(voters, BTreeMap::from(nodes)).unwrap()
    }

    /// These are the bytes of level 1. They never change.
    #[test]
    fn golden_bytes() {
        const JOINT: &str = "02 0101 020102 03 0105 0206 ac02b002";
        let (vote, other) = (Vote::new_committed(4, ReplicaId(2)), Vote::new(300, ReplicaId(0)));
        let last = Some(log_id(3, 300));
        check(&joint(), JOINT);
        let last_membership = StoredMembership::new(Some(log_id(1, 2)), joint());
        let meta = SnapshotMeta { last_log_id: last, last_membership };
        check(&meta, &format!("0103ac02 010102 {JOINT} 00"));
        check(&SnapshotMeta::default(), "00 00 0000 00");
        let request = RequestVote { vote: other, last_log_id: None, leadership_transfer: true };
        check(&request, "ac02010000 00 01");
        for (payload, golden) in [
            (EntryPayload::Blank, "00".to_owned()),
            (EntryPayload::Normal(Payload(Bytes::from_static(b"ab"))), "01 026162".to_owned()),
            (EntryPayload::Membership(joint()), format!("02 {JOINT}")),
        ] {
            let first_vote = (request, Entry { log_id: log_id(1, 2), payload });
            check(&first_vote, &format!("ac02010000 00 01 0102 {golden}"));
            assert_eq!(decode(&encode(&first_vote), "vote"), Ok(request));
        }
        check(&VoteResponse::<TypeConfig>::new(vote, last, false), "04010201 00 0103ac02");
        let transfer = TransferLeaderRequest::<TypeConfig>::new(vote, ReplicaId(5), last);
        check(&transfer, "04010201 05 0103ac02");
        let changed = TransferLeaderError::VoteChanged { expected: vote, actual: other };
        let behind = TransferLeaderError::LogNotFlushed { expected: last, actual: None };
        check::<TransferLeaderResponse<TypeConfig>>(&Ok(()), "00");
        check::<TransferLeaderResponse<TypeConfig>>(&Err(changed), "01 00 04010201 ac02010000");
        check::<TransferLeaderResponse<TypeConfig>>(&Err(behind), "01 01 0103ac02 00");
        check(&SnapshotResponse::<TypeConfig>::new(vote), "04010201");
    }

    #[test]
    fn a_voter_without_a_node_and_a_vote_without_a_replica_are_malformed() {
        assert!(decode::<Membership>(&[1, 1, 1, 0], "membership").is_err());
        assert!(decode::<Membership>(&[1, 0, 0], "membership").is_err(), "no voters");
        assert!(decode::<Vote>(&[4, 0, 1], "vote").is_err());
    }
}
