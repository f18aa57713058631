//! The poll before an early election: the voters' answers, and the choice of one candidate.
//!
//! ```text
//! request  target u64 | vote of the suspected leader
//! answer   stance u8 | may lead u8 | last log id
//! ```

use std::collections::BTreeSet;

use bytes::{BufMut, Bytes, BytesMut};
use raftcache_core::testing::mutant::{Safeguard, is_disabled};
use raftcache_core::types::{ReplicaId, wire};

use crate::election::quorum::is_majority;
use crate::log::entry_codec::{get_log_id_option, put_log_id_option};
use crate::safeguards::RaftSafeguards as _;
use crate::types::LogId;

/// A voter's view of one leader. Tags go over the wire, append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stance {
    Trusts = 0,
    Suspects = 1,
    /// The election of a successor has begun.
    Elects = 2,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PollAnswer {
    pub(crate) stance: Stance,
    pub(crate) may_lead: bool,
    pub(crate) last: Option<LogId>,
}

impl PollAnswer {
    pub(crate) fn encode(self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_slice(&[self.stance as u8, u8::from(self.may_lead)]);
        put_log_id_option(&mut out, self.last.as_ref());
        out.freeze()
    }

    pub(crate) fn decode(mut input: Bytes) -> Result<Self, wire::Error> {
        let what = "answer to a poll";
        let stance = match wire::get_u8(&mut input, what)? {
            0 => Stance::Trusts,
            1 => Stance::Suspects,
            2 => Stance::Elects,
            tag => return Err(wire::Error::Tag { what, tag: tag.into() }),
        };
        let may_lead = wire::get_u8(&mut input, what)? != 0;
        let last = get_log_id_option(&mut input)?;
        wire::finish(&input, what)?;
        Ok(PollAnswer { stance, may_lead, last })
    }
}

/// Whether `own` campaigns: a majority suspects the leader and would vote for it, and no better candidate answered.
///
/// With `is_patient`, a voter that does not suspect yet counts as a candidate too. Its redial may only be later, and
/// two candidates would split the vote.
pub(crate) fn should_campaign(
    own: ReplicaId,
    halves: &[BTreeSet<ReplicaId>],
    answers: &[(ReplicaId, PollAnswer)],
    is_patient: bool,
) -> bool {
    let answer_of = |id: ReplicaId| answers.iter().find(|(of, _)| *of == id).map(|(_, it)| *it);
    let Some(PollAnswer { stance: Stance::Suspects, may_lead: true, last }) = answer_of(own) else {
        return false;
    };
    let goes_first = |(id, other): &(ReplicaId, PollAnswer)| match other.stance {
        Stance::Elects => true,
        Stance::Trusts if !is_patient => false,
        Stance::Trusts | Stance::Suspects => other.may_lead && (other.last, *id) > (last, own),
    };
    let supports = |id: &ReplicaId| {
        answer_of(*id).is_some_and(|voter| voter.stance == Stance::Suspects && voter.last <= last)
    };
    !answers.iter().any(goes_first)
        && (is_majority(halves, supports) || is_disabled(Safeguard::MajoritySuspects))
}

#[cfg(test)]
mod tests {
    use super::Stance::*;
    use super::*;
    use crate::types::log_id;

    const THREE: &[&[u64]] = &[&[0, 1, 9]];
    const FIVE: &[&[u64]] = &[&[0, 1, 2, 3, 9]];

    fn voter(stance: Stance, index: u64) -> PollAnswer {
        PollAnswer { stance, may_lead: true, last: Some(log_id(3, index)) }
    }

    /// The answers are those of replicas 0, 1 and so on.
    fn candidates(halves: &[&[u64]], answers: &[PollAnswer], is_patient: bool) -> Vec<u64> {
        let halves: Vec<BTreeSet<_>> =
            halves.iter().map(|half| half.iter().copied().map(ReplicaId).collect()).collect();
        let answers: Vec<_> = (0..).map(ReplicaId).zip(answers.iter().copied()).collect();
        (0..9).filter(|id| should_campaign(ReplicaId(*id), &halves, &answers, is_patient)).collect()
    }

    #[test]
    fn the_longest_willing_log_campaigns_if_it_can_win() {
        let (short, long) = (voter(Suspects, 5), voter(Suspects, 6));
        let reluctant = PollAnswer { may_lead: false, ..long };
        assert_eq!(candidates(THREE, &[long, short], true), [0]);
        assert_eq!(candidates(THREE, &[long, long], true), [1]);
        assert_eq!(candidates(THREE, &[long, reluctant], true), [0]);
        assert!(candidates(THREE, &[short, reluctant], true).is_empty());
        assert_eq!(candidates(FIVE, &[short, short, short, reluctant], true), [2]);
    }

    #[test]
    fn a_majority_of_each_voter_set_must_suspect() {
        let (yes, no) = (voter(Suspects, 5), voter(Trusts, 5));
        assert!(candidates(THREE, &[no, yes], false).is_empty());
        let joint: &[&[u64]] = &[&[0, 1, 9], &[1, 2, 9]];
        assert!(candidates(joint, &[yes, yes, no], false).is_empty());
        assert_eq!(candidates(joint, &[yes, yes, yes], false), [2]);
    }

    #[test]
    fn a_rival_is_waited_for() {
        let yes = voter(Suspects, 5);
        assert!(candidates(FIVE, &[yes, yes, yes, voter(Trusts, 5)], true).is_empty());
        assert_eq!(candidates(FIVE, &[yes, yes, yes, voter(Trusts, 5)], false), [2]);
        assert!(candidates(FIVE, &[voter(Elects, 4), yes, yes, yes], false).is_empty());
    }

    #[test]
    fn golden_bytes_and_malformed_answers() {
        for (tag, stance) in [(0, Trusts), (1, Suspects), (2, Elects)] {
            let bytes = voter(stance, 5).encode();
            assert_eq!(bytes[..], [tag, 1, 1, 3, 5]);
            assert!((0..bytes.len()).all(|len| PollAnswer::decode(bytes.slice(..len)).is_err()));
            assert_eq!(PollAnswer::decode(bytes), Ok(voter(stance, 5)));
        }
        assert!(PollAnswer::decode(Bytes::from_static(&[3, 1, 0])).is_err());
    }
}
