//! Refuses clients' requests above a rate, or while the process uses too much CPU (docs/adr/0022).
//!
//! Only the front ends' data path calls it. So Raft, forwarded operations, probes and orders are never shed.
//!
//! Commands without data, `SCRIPT KILL` and admins other than `default` are exempt too. Lock renewals, unlocks, and
//! completed or released fills count only for their user and address.

use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lru::LruCache;
use parking_lot::Mutex;
use prometheus::{IntCounter, IntGauge};
use raftcache_base::auth::{DEFAULT_USER, User};
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::request::{Multi, MultiKind, Operation};
use raftcache_core::types::{Error, Reason, Resource, ShardOp};

use crate::admission::AdmissionLimits;
use crate::admission::rate_limit::{RateLimit, is_by_holder};
use crate::metrics::ServiceMetrics;

/// Users, and addresses, whose rates are remembered (INV-8). The one that was quiet longest gets a new burst.
const TRACKED_MAX: NonZeroUsize = NonZeroUsize::new(65_536).expect("not zero");
const REFUSAL_MAX: Duration = Duration::from_secs(10);
/// 2^32 divided by the golden ratio. Its multiples spread evenly, also over clients that take turns.
const DRAW_STEP: u32 = 0x9E37_79B9;

/// A client's request, as the limits see it.
#[derive(Clone, Copy, Debug)]
pub struct Demand<'a> {
    pub operation: &'a Operation,
    /// `None` if the cluster has no users.
    pub user: Option<&'a User>,
    pub address: Option<IpAddr>,
    /// It is a later part of an admitted command: charged, but not refused.
    pub continues: bool,
}

/// A `Demand` without its operation.
#[derive(Clone, Copy)]
struct WeighedDemand<'a> {
    weight: usize,
    user: Option<&'a User>,
    address: Option<IpAddr>,
    continues: bool,
}

#[derive(Debug)]
pub struct Shedder {
    address: Option<NamedRate>,
    user: Option<NamedRate>,
    node: Option<NamedRate>,
    /// parking_lot: held for moments, once a request.
    used: Mutex<UsedUntil>,
    cpu_threshold: u8,
    /// The share of requests to shed, of `u32::MAX`.
    cpu_share: AtomicU32,
    draw: AtomicU32,
    cpu_refused: IntCounter,
    cpu_shed_percent: IntGauge,
}

#[derive(Debug)]
struct NamedRate {
    limit: RateLimit,
    per_second: u32,
    what: Resource,
    refused: IntCounter,
}

#[derive(Debug)]
struct UsedUntil {
    addresses: LruCache<IpAddr, Instant>,
    users: LruCache<String, Instant>,
    node: Instant,
}

impl Shedder {
    /// `None` if all its limits are off.
    pub(crate) fn new(limits: &AdmissionLimits, metrics: &Metrics) -> Option<Self> {
        let rates = [
            (limits.address_rate, limits.address_burst, Resource::AddressRate),
            (limits.user_rate, limits.user_burst, Resource::UserRate),
            (limits.rate, limits.burst, Resource::NodeRate),
        ];
        let rates = rates.map(|(per_second, burst, what)| {
            let operations = if burst == 0 { per_second } else { burst };
            (per_second > 0).then(|| {
                let limit = RateLimit::new(per_second, operations, REFUSAL_MAX);
                let refused = metrics.refused.with_label_values(&[what.label()]);
                NamedRate { limit, per_second, what, refused }
            })
        });
        let is_on = limits.cpu_threshold > 0 || rates.iter().any(Option::is_some);
        let [address, user, node] = rates;
        is_on.then(|| Shedder {
            address,
            user,
            node,
            used: Mutex::new(UsedUntil {
                addresses: LruCache::sparse(TRACKED_MAX),
                users: LruCache::sparse(TRACKED_MAX),
                node: now(),
            }),
            cpu_threshold: limits.cpu_threshold,
            cpu_share: AtomicU32::new(0),
            draw: AtomicU32::new(0),
            cpu_refused: metrics.refused.with_label_values(&[Resource::Cpu.label()]),
            cpu_shed_percent: metrics.of::<ServiceMetrics>().cpu_shed_percent.clone(),
        })
    }

    /// Whether an error comes from `admit`.
    pub fn is_refusal(error: &Error) -> bool {
        let limits = [Resource::AddressRate, Resource::UserRate, Resource::NodeRate, Resource::Cpu];
        matches!(&error.reason, Reason::ResourceExhausted { what, .. } if limits.contains(what))
    }

    /// Sheds this share of the requests from now on, 0 to 1.
    pub fn shed_for_cpu(&self, share: f64) {
        self.cpu_share.store((share * f64::from(u32::MAX)) as u32, Ordering::Relaxed);
        self.cpu_shed_percent.set((share * 100.0).round() as i64);
    }

    /// Call it only before the first attempt (INV-5).
    ///
    /// # Errors
    /// `ResourceExhausted` with a time to retry. No rate is charged then.
    pub fn admit(&self, demand: Demand<'_>, at: Instant) -> Result<(), Error> {
        let Demand { operation, user, address, continues } = demand;
        // The load of other clients must not cost a holder its lock.
        let is_holder = match operation {
            Operation::KillScripts => return Ok(()),
            Operation::Shard(ShardOp::Write(write)) => is_by_holder(&write.command),
            Operation::Shard(ShardOp::GetOrFill(ask)) => ask.is_release(),
            _ => false,
        };
        // The other items of a sequence may not run, so `charge_later_items` counts them.
        let weight = match operation {
            Operation::Multi(Multi { kind: MultiKind::Sequence { item_lengths }, .. }) => {
                item_lengths[0]
            }
            _ => operation.weight(),
        };
        self.admit_weighed(WeighedDemand { weight, user, address, continues }, is_holder, at)
    }

    /// Charges the steps of a sequence that ran after its first item.
    pub fn charge_later_items(
        &self,
        weight: usize,
        user: Option<&User>,
        address: Option<IpAddr>,
        at: Instant,
    ) {
        let demand = WeighedDemand { weight, user, address, continues: true };
        self.admit_weighed(demand, false, at).expect("a request that continues is not refused");
    }

    /// Admits `weight` commands that go to no shard. Call it only before the first attempt (INV-5).
    ///
    /// # Errors
    /// Fails as `admit` does.
    pub fn admit_keyless(
        &self,
        weight: usize,
        user: Option<&User>,
        address: Option<IpAddr>,
        at: Instant,
    ) -> Result<(), Error> {
        self.admit_weighed(WeighedDemand { weight, user, address, continues: false }, false, at)
    }

    fn admit_weighed(
        &self,
        demand: WeighedDemand<'_>,
        is_holder: bool,
        at: Instant,
    ) -> Result<(), Error> {
        // `default` usually has all rights, and is the user of every client that names none.
        let is_admin = |user: &User| user.may_operate() && user.name() != DEFAULT_USER;
        if demand.user.is_some_and(is_admin) {
            return Ok(());
        }
        let share = self.cpu_share.load(Ordering::Relaxed);
        let may_shed = share > 0 && !is_holder && !demand.continues;
        if may_shed && self.draw.fetch_add(DRAW_STEP, Ordering::Relaxed) < share {
            self.cpu_refused.inc();
            return Err(Error::exhausted(Resource::Cpu, self.cpu_threshold.into()));
        }
        self.charge(demand, self.node.as_ref().filter(|_| !is_holder), at)
    }

    fn charge(
        &self,
        demand: WeighedDemand<'_>,
        of_node: Option<&NamedRate>,
        at: Instant,
    ) -> Result<(), Error> {
        if self.address.is_none() && self.user.is_none() && of_node.is_none() {
            return Ok(());
        }
        let mut used = self.used.lock();
        let UsedUntil { addresses, users, node } = &mut *used;
        let name = demand.user.map_or(DEFAULT_USER, User::name);
        let address = self.address.as_ref().zip(demand.address.map(|ip| ip.to_canonical()));
        let rates = [
            address.map(|(rate, ip)| (rate, addresses.get_or_insert_mut(ip, || at))),
            self.user.as_ref().map(|rate| (rate, users.get_or_insert_mut_ref(name, || at))),
            of_node.map(|rate| (rate, node)),
        ];
        let waits = rates.iter().flatten().filter_map(|(rate, until)| {
            rate.limit.check(**until, at).err().map(|wait| (*rate, wait))
        });
        if !demand.continues
            && let Some((rate, wait)) = waits.max_by_key(|(_, wait)| *wait)
        {
            rate.refused.inc();
            return Err(Error::exhausted(rate.what, rate.per_second as usize).retry_after(wait));
        }
        for (rate, until) in rates.into_iter().flatten() {
            rate.limit.charge(until, demand.weight, at);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::{Command, Outcome, TransactionStep, Unlock, Version};

    use super::*;

    fn shedder(limits: AdmissionLimits) -> Shedder {
        Shedder::new(&limits, &Metrics::new()).unwrap()
    }

    fn batch(operations: usize) -> Operation {
        let steps = vec![TransactionStep::Write(Command::Tick); operations];
        Operation::Multi(Multi { steps, ..Multi::default() })
    }

    fn demand(operation: &Operation) -> Demand<'_> {
        Demand { operation, user: None, address: None, continues: false }
    }

    fn passed(shedder: &Shedder, demand: Demand<'_>, at: Instant) -> usize {
        (0..1_000).filter(|_| shedder.admit(demand, at).is_ok()).count()
    }

    #[test]
    fn nothing_is_shed_by_default() {
        assert!(Shedder::new(&AdmissionLimits::default(), &Metrics::new()).is_none());
    }

    #[test]
    fn the_burst_passes_at_once_and_then_the_rate() {
        let shedder = shedder(AdmissionLimits { rate: 100, burst: 30, ..Default::default() });
        let (one, at) = (batch(1), now());
        assert_eq!(passed(&shedder, demand(&one), at), 30);
        assert_eq!(passed(&shedder, demand(&one), at + Duration::from_millis(200)), 20);
        assert_eq!(passed(&shedder, demand(&one), at + Duration::from_secs(60)), 30);
    }

    #[test]
    fn a_batch_above_the_burst_passes_and_the_next_waits_for_it() {
        let shedder = shedder(AdmissionLimits { rate: 100, burst: 1, ..Default::default() });
        let (large, at) = (batch(300), now());
        shedder.admit(demand(&large), at).unwrap();
        let error = shedder.admit(demand(&large), at).unwrap_err();
        assert_eq!(error.outcome(), Outcome::Rejected);
        assert_eq!(error.retry_after, Some(Duration::from_secs(3)));
        assert_eq!(passed(&shedder, Demand { continues: true, ..demand(&large) }, at), 1_000);
        assert_eq!(shedder.admit(demand(&large), at).unwrap_err().retry_after, Some(REFUSAL_MAX));
        shedder.admit(demand(&large), at + REFUSAL_MAX).unwrap();
    }

    #[test]
    fn a_refused_flood_uses_up_no_other_rate() {
        let limits =
            AdmissionLimits { rate: 10, user_rate: 5, address_rate: 4, ..Default::default() };
        let (shedder, one, at) = (shedder(limits), batch(1), now());
        for (name, address, expected) in [
            ("a", "192.0.2.1", 4),
            ("b", "::ffff:192.0.2.1", 0),
            ("a", "192.0.2.2", 1),
            ("b", "192.0.2.2", 3),
            ("c", "192.0.2.3", 2),
        ] {
            let user = User::parse(name, "on").unwrap();
            let from = Demand { user: Some(&user), address: address.parse().ok(), ..demand(&one) };
            assert_eq!(passed(&shedder, from, at), expected, "{name} at {address}");
        }
    }

    #[test]
    fn a_holder_meets_only_its_own_rate() {
        let shedder = shedder(AdmissionLimits { rate: 1, user_rate: 5, ..Default::default() });
        let unlock = Unlock { key: "k".into(), owner: "me".into(), token: Version(1) };
        let at = now();
        assert_eq!(passed(&shedder, demand(&batch(1)), at), 1);
        shedder.shed_for_cpu(1.0);
        assert_eq!(passed(&shedder, demand(&Command::Unlock(unlock).into()), at), 4);
    }

    #[test]
    fn a_share_is_shed_for_the_cpu_but_no_admin() {
        let shedder = shedder(AdmissionLimits { cpu_threshold: 80, ..Default::default() });
        let (one, admin) = (batch(1), User::parse("ops", "on +@admin").unwrap());
        let of = |user: &User| passed(&shedder, Demand { user: Some(user), ..demand(&one) }, now());
        shedder.shed_for_cpu(0.25);
        assert!((740..=760).contains(&of(&User::open_default())));
        assert_eq!(of(&admin), 1_000);
        assert_eq!(passed(&shedder, demand(&Operation::KillScripts), now()), 1_000);
        shedder.shed_for_cpu(0.0);
        assert_eq!(of(&User::open_default()), 1_000);
    }
}
