//! Charges a request its net growth over all shards (docs/adr/0020-quotas.md).
//!
//! A shard that would evict or refuse gets a credit for the room that the request frees in other shards.

use crate::shard::machine::capacity::evict::Footprint;

/// A shard that exceeds its part by more than one in this many gets credit only against the free room of the sources.
/// Otherwise a source that is refilled after each move would let its target grow without bound (INV-8).
const EXCESS_SHARE: u64 = 16;

/// One shard's room around one request.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RoomBalance {
    pub(super) before: Footprint,
    pub(super) after: Footprint,
    /// The limits in force, with earlier credits.
    pub(super) limit: Footprint,
    /// The shard's part of the cache's limits.
    pub(super) part: Footprint,
}

impl RoomBalance {
    /// The request's growth in each unit in which it exceeds the limit.
    fn shortfall(&self) -> Footprint {
        let excess = self.after.saturating_sub(self.limit);
        let growth = self.after.saturating_sub(self.before);
        growth.zip(excess, |growth, excess| if excess > 0 { growth } else { 0 })
    }

    pub(super) fn is_short(&self) -> bool {
        !self.shortfall().fits(Footprint::default())
    }

    fn freed(&self) -> Footprint {
        self.before.saturating_sub(self.after)
    }
}

/// The credit of each shard. Beyond a shard's tolerance, freed room first pays for the `excess_bytes` of the whole node.
/// Otherwise each shard that protects its keys could take one value too many. `excess_bytes` leaves out shards with an
/// unfinished batch, so only the bound for each shard is strict.
pub(super) fn credits(balances: &[RoomBalance], excess_bytes: u64) -> Vec<Footprint> {
    let mut freed = Footprint::default();
    let mut unused = Footprint::default();
    for balance in balances {
        let room = balance.part.saturating_sub(balance.before);
        let of_source = room.zip(balance.freed(), |room, freed| if freed > 0 { room } else { 0 });
        freed = freed.zip(balance.freed(), u64::saturating_add);
        unused = unused.zip(of_source, u64::saturating_add);
    }
    let credit = |balance: &RoomBalance| {
        let tolerated = balance
            .part
            .zip(balance.part, |part, _| part.saturating_add(part.div_ceil(EXCESS_SHARE)));
        let mut debt = balance.before.saturating_sub(tolerated).saturating_sub(unused);
        if balance.after.bytes > tolerated.bytes {
            debt.bytes = debt.bytes.max(excess_bytes);
        }
        let credit = balance.shortfall().zip(freed.saturating_sub(debt), u64::min);
        freed = freed.saturating_sub(credit);
        credit
    };
    balances.iter().map(credit).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The credits in bytes of shards with a part of 160, given their sizes before and after.
    fn credited<const N: usize>(sizes: [(u64, u64); N]) -> Vec<u64> {
        let bytes = |bytes| Footprint { bytes, ..Footprint::default() };
        let balances = sizes.map(|(before, after)| RoomBalance {
            before: bytes(before),
            after: bytes(after),
            limit: bytes(before.max(160)),
            part: bytes(160),
        });
        credits(&balances, 0).iter().map(|credit| credit.bytes).collect()
    }

    #[test]
    fn freed_room_is_credited_once_and_only_where_it_is_needed() {
        assert_eq!(credited([(160, 60), (150, 250)]), [0, 100]);
        assert_eq!(credited([(160, 60), (10, 110)]), [0, 0]);
        assert_eq!(credited([(160, 60), (150, 220), (150, 220)]), [0, 70, 30]);
        assert_eq!(credited([(250, 150), (160, 260)]), [0, 100], "an excess moves on");
    }

    #[test]
    fn a_refilled_source_gives_no_more_credit() {
        assert_eq!(credited([(160, 155), (170, 175)]), [0, 5]);
        assert_eq!(credited([(160, 155), (175, 180)]), [0, 0]);
        assert_eq!(credited([(150, 145), (175, 180)]), [0, 5]);
    }
}
