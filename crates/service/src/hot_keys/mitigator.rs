//! A node's state for the strategies for hot keys, and the strategy `limit` (docs/adr/0026).
//!
//! A limit refuses a shard's whole part of a request, so that a retry splits into the same parts (INV-6). Retries count
//! against the limit, because clients also mark the retry of a refusal.

use std::collections::BTreeMap;
use std::iter::{once, repeat};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus::IntCounter;
use raftcache_admin_model::BreakerState;
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::{
    Consistency, Error, Query, Reason, Resource, ShardOp, TransactionStep,
};

use crate::admission::rate_limit::{RateLimit, is_by_holder};
use crate::hot_keys::HotSet;
use crate::hot_keys::read_rounds::ReadRounds;
use crate::metrics::ServiceMetrics;
use crate::routing::breakers::KeyBreaker;

/// How far a key may run ahead of its rate.
const BURST: Duration = Duration::from_millis(100);
/// A batch passes whole, whatever its size. Its keys are then refused for at most this long.
const REFUSAL_MAX: Duration = Duration::from_secs(1);

/// A key of an operation, and whether it is written.
type KeyUse<'a> = (&'a Bytes, bool);

pub(crate) struct Mitigator {
    pub(crate) rounds: ReadRounds,
    /// Held for moments, and only for requests with a hot key.
    rates: Mutex<KeyRates>,
    pub(crate) coalesced: IntCounter,
    pub(crate) replicated: IntCounter,
    limited: IntCounter,
}

impl Mitigator {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let [coalesced, replicated, limited] = ["coalesce", "replicate", "limit"].map(|strategy| {
            metrics.of::<ServiceMetrics>().hot_key_mitigations.with_label_values(&[strategy])
        });
        let (rounds, rates) = Default::default();
        Mitigator { rounds, rates, coalesced, replicated, limited }
    }

    /// Refuses an operation whose key is above its rate. Call it only before the first attempt (INV-5).
    pub(crate) fn admit(&self, hot: &HotSet, operation: &ShardOp) -> Result<(), Error> {
        match operation {
            ShardOp::Write(write) if is_by_holder(&write.command) => Ok(()),
            ShardOp::Write(write) => self.admit_keys(hot, write.command.keys().zip(repeat(true))),
            ShardOp::Read { query, .. } => self.admit_keys(hot, query.keys().zip(repeat(false))),
            ShardOp::GetOrFill(ask) if ask.is_release() => Ok(()),
            ShardOp::GetOrFill(ask) => self.admit_keys(hot, once((&ask.key, false))),
        }
    }

    /// Refuses all steps if a key of one is above its rate. Call it only before the first attempt (INV-5).
    pub(crate) fn admit_steps(&self, hot: &HotSet, steps: &[TransactionStep]) -> Result<(), Error> {
        let limited = steps.iter().filter(|step| !step.write().is_some_and(is_by_holder));
        let keys = limited.flat_map(|step| step.keys().zip(repeat(step.write().is_some())));
        self.admit_keys(hot, keys)
    }

    /// The breakers that are not closed.
    pub(crate) fn key_breakers(&self) -> Vec<KeyBreaker> {
        let (at, mut found) = (now(), Vec::new());
        let rates = self.rates.lock();
        for (key, both) in &rates.used_until {
            for (until, access) in both.iter().zip(["read", "write"]) {
                let state = match rates.limit().check(*until, at) {
                    Ok(()) if *until <= at => continue,
                    Ok(()) => BreakerState::HalfOpen,
                    Err(_) => BreakerState::Open,
                };
                found.push(KeyBreaker { stored_key: key.clone(), access, state });
            }
        }
        found
    }

    fn admit_keys<'a>(
        &self,
        hot: &HotSet,
        keys: impl Iterator<Item = KeyUse<'a>>,
    ) -> Result<(), Error> {
        if !hot.config.mitigation_strategy.limits() {
            return Ok(());
        }
        let keys = Vec::from_iter(keys.filter(|(key, _)| hot.contains(key)));
        if keys.is_empty() {
            return Ok(());
        }
        let rate = match hot.config.limit_requests_per_second {
            0 => u32::try_from(hot.threshold).unwrap_or(u32::MAX).max(1),
            rate => rate,
        };
        let Err(wait) = self.rates.lock().take(&keys, rate, now()) else { return Ok(()) };
        self.limited.inc_by(keys.len() as u64);
        let reason = Reason::ResourceExhausted { what: Resource::HotKey, limit: rate.into() };
        Err(Error::from(reason).retry_after(wait))
    }
}

/// Whether `coalesce` or `replicate` applies to a read.
pub(crate) fn is_shared(hot: &HotSet, query: &Query, consistency: Consistency) -> bool {
    let strategy = hot.config.mitigation_strategy;
    (strategy.coalesces() || strategy.replicates())
        && !consistency.any_replica()
        && consistency != Consistency::NoTouch
        && matches!(query, Query::Get(get) if hot.is_hot_for_reads(&get.key))
}

/// The breakers of keys. It holds only keys that were hot a moment before the last one was added (INV-8).
#[derive(Default)]
struct KeyRates {
    /// Until when the rate is used up: for reads, and for writes.
    used_until: BTreeMap<Vec<u8>, [Instant; 2]>,
    /// The rate of the last request.
    per_second: u32,
}

impl KeyRates {
    fn limit(&self) -> RateLimit {
        let burst = 1 + (BURST * self.per_second).as_secs() as u32;
        RateLimit::new(self.per_second, burst, REFUSAL_MAX)
    }

    /// Charges all uses or none. The error is the time until the whole burst is free again.
    fn take(&mut self, keys: &[KeyUse<'_>], rate: u32, at: Instant) -> Result<(), Duration> {
        self.per_second = rate;
        let used = keys.iter().filter_map(|(key, is_write)| {
            self.used_until.get(&key[..]).map(|until| until[usize::from(*is_write)])
        });
        let limit = self.limit();
        limit.check(used.max().unwrap_or(at), at)?;
        for (key, is_write) in keys {
            if !self.used_until.contains_key(&key[..]) {
                self.used_until.retain(|_, until| until[0].max(until[1]) > at);
                self.used_until.insert(key.to_vec(), [at; 2]);
            }
            let both = self.used_until.get_mut(&key[..]).expect("inserted above");
            limit.charge(&mut both[usize::from(*is_write)], 1, at);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_gets_its_rate_and_its_burst_and_is_then_forgotten() {
        let (mut rates, began, key) = (KeyRates::default(), now(), Bytes::from("k"));
        let at = |ms| began + Duration::from_millis(ms);
        let passed = (0..1_000).filter(|ms| rates.take(&[(&key, true)], 100, at(*ms)).is_ok());
        assert_eq!(passed.count(), 110);
        assert_eq!(rates.take(&[(&key, false); 500], 100, at(999)), Ok(()));
        assert_eq!(rates.take(&[(&key, false)], 100, at(999)), Err(BURST + REFUSAL_MAX));
        assert_eq!(rates.take(&[(&Bytes::from("other"), true)], 100, at(3_000)), Ok(()));
        assert_eq!(rates.used_until.len(), 1);
    }
}
