//! Reads that may end in a fill: a hit, a stale value, the key's one token, or a wait for the token's holder.

use std::time::Duration;

use prometheus::{IntCounter, IntCounterVec};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::trace::{self, Stage};
use raftcache_core::shard::machine::{Refillable, Refilled};
use raftcache_core::shard::tiered::StoredValue;
use raftcache_core::testing::probe::{Probe, reached};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{
    Command, Error, FillAnswer, GetOrFill, Reason, Refusal, TokenAction, Version, Write,
};
use tokio::time::sleep_until;

use super::ShardGroup;
use super::locked_reads::ReadWait;
use crate::fill_tokens::{Acquired, FillWaiter, TokenState};
use crate::metrics::RaftMetrics;
use crate::runtime::draw;

/// An answer leaves this much before its caller stops waiting, or an eighth of its time if that is
/// less.
const ANSWER_MARGIN_MAX: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct FillCounters {
    answers: IntCounterVec,
    late: IntCounter,
}

impl FillCounters {
    pub(super) fn new(metrics: &RaftMetrics) -> Self {
        FillCounters { answers: metrics.fill_answers.clone(), late: metrics.late_fills.clone() }
    }
}

/// The result of one attempt.
enum FillStep {
    Answer(FillAnswer),
    /// Another caller holds the token, which expires at this time.
    Wait(FillWaiter, Instant),
}

/// Whether a value must be filled again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RefillNeed {
    Nothing,
    /// To be filled again although it is fresh.
    Early,
    /// It is stale, for so many milliseconds.
    Refill(u64),
}

/// Whether a value is to be filled again. A fresh one may be, the sooner the longer it took to compute: XFetch
/// (Vattani, Chierichetti, Lowenstein, VLDB 2015) with its gap of `cost * beta * -ln(chance)` before the value gets
/// stale. `chance` is above 0 and at most 1.
fn need(value: &Refilled, beta_milli: u32, chance: f64) -> RefillNeed {
    if let Some(stale_ms) = value.stale_ms {
        return RefillNeed::Refill(stale_ms);
    }
    let gap_ms = f64::from(value.cost_ms) * f64::from(beta_milli) / 1_000.0 * -chance.ln();
    match value.fresh_ms {
        Some(fresh_ms) if (fresh_ms as f64) < gap_ms => RefillNeed::Early,
        _ => RefillNeed::Nothing,
    }
}

pub(super) fn is_fill(write: &Write) -> bool {
    matches!(write.command, Command::Fill(_))
}

impl ShardGroup {
    /// Reads a key, or hands out the right to fill it, or waits for the token's holder, or takes a token back. Only on the
    /// leader.
    ///
    /// # Errors
    /// Fails as a linearizable read does. `WrongKind` for a lock; `ResourceExhausted` if too many callers wait.
    pub async fn get_or_fill(
        &self,
        request: &GetOrFill,
        deadline: Instant,
    ) -> Result<FillAnswer, Error> {
        self.check_leader()?;
        if let TokenAction::Release(token) = request.token {
            self.inner.fill_tokens.release((self.key_hash(&request.key), &request.key), token);
            return Ok(FillAnswer::Released);
        }
        self.inner.barrier.pass(deadline).await?;
        let began = now();
        let margin = (deadline.saturating_duration_since(began) / 8).min(ANSWER_MARGIN_MAX);
        let until = (began + Duration::from_millis(request.wait_ms)).min(deadline - margin);
        // Excludes 0, which has no logarithm.
        let chance = 1.0 - draw::<f64>();
        let mut turn = None;
        let (mut fill_answer, late) = loop {
            let mut late = None;
            let now_ms = self.log_time_ms(deadline).await?;
            if self.inner.replica.is_busy() {
                self.machine_free(deadline).await?;
                continue;
            }
            let term = self.check_leader()?;
            match self.try_get_or_fill(request, term, now_ms, chance, now() < until, &mut late) {
                Err(ReadWait::Tick(due_ms)) => self.tick(due_ms, deadline).await?,
                Err(ReadWait::Unlock) => turn = Some(self.wait_for_unlock(deadline).await?),
                Ok(Err(error)) => return Err(error),
                Ok(Ok(FillStep::Answer(fill_answer))) => break (fill_answer, late),
                Ok(Ok(FillStep::Wait(mut waiter, token_end))) => {
                    drop(turn.take());
                    // If the leadership was lost since the attempt, no fill would wake this waiter.
                    let leader = self.leader();
                    self.check_leader()?;
                    tokio::select! {
                        biased;
                        () = self.inner.cancel.cancelled() => return Err(Reason::Stopping.into()),
                        () = waiter.changed() => reached(Probe::FillAwaited),
                        _ = self.leader_changed(leader) => {}
                        () = sleep_until(until.min(token_end)) => {}
                    }
                    trace::report_stage(began, Stage::FillWait);
                    self.check_leader()?;
                }
            }
        };
        drop(turn);
        if let Some(value) = late
            && let FillAnswer::Hit(found)
            | FillAnswer::Stale { found, .. }
            | FillAnswer::Fill { found: Some(found), .. } = &mut fill_answer
        {
            found.value.data = self.load_plain(value, deadline).await?;
        }
        let name = match &fill_answer {
            FillAnswer::Hit(_) => "hit",
            FillAnswer::Stale { .. } => "stale",
            FillAnswer::Fill { .. } => "fill",
            FillAnswer::Busy => "busy",
            FillAnswer::Released => unreachable!("a release reads nothing"),
        };
        self.inner.fill_counters.answers.with_label_values(&[name]).inc();
        Ok(fill_answer)
    }

    /// One attempt, under the machine's lock, so that no change comes between the read and taking the token or waiting.
    /// After a barrier any later state may be shown too: it holds all writes acknowledged before the call, and only
    /// committed ones. A cold or compressed value is left to `late`.
    fn try_get_or_fill(
        &self,
        request: &GetOrFill,
        term: u64,
        now_ms: u64,
        chance: f64,
        may_wait: bool,
        late: &mut Option<StoredValue>,
    ) -> Result<Result<FillStep, Error>, ReadWait> {
        let inner = &self.inner;
        inner.replica.with_applied(|machine, _, _| {
            if let Some(refusal) = machine.refuse_key_read(&request.key) {
                return Ok(Err(refusal.into()));
            }
            if machine.prepared().is_some() && machine.is_locked(slot_of(&request.key)) {
                return match self.waits_for_locks(machine) {
                    true => Err(ReadWait::Unlock),
                    false => Ok(Err(Refusal::SlotLocked.into())),
                };
            }
            let (refillable, stored) = machine.refillable_lazily(&request.key, now_ms)?;
            *late = stored;
            let (value, need) = match refillable {
                Refillable::WrongKind => return Ok(Err(Reason::WrongKind.into())),
                Refillable::Absent => (None, RefillNeed::Refill(0)),
                Refillable::Value(value) => {
                    machine.mark_used(&request.key);
                    if let Some(hash) = machine.wants_touch(&request.key) {
                        inner.touches.push(hash);
                    }
                    let need = need(&value, request.beta_milli, chance);
                    (Some(value.found), need)
                }
            };
            if let (Some(found), RefillNeed::Nothing) = (&value, need) {
                return Ok(Ok(FillStep::Answer(FillAnswer::Hit(found.clone()))));
            }
            let hash = machine.hash_of(&request.key);
            let ttl = match request.token {
                TokenAction::TakeFor { ttl_ms } => Duration::from_millis(ttl_ms),
                _ => inner.replica.settings().fills.token_ttl,
            };
            // A follower cluster stores keys under the versions of their source, which may be lower.
            let version =
                if machine.is_follower() { Version(0) } else { machine.version_for(&request.key) };
            let acquired = inner.fill_tokens.acquire((hash, &request.key), term, version, ttl);
            let token_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            // A caller with a value to serve needs no token, so the limit on tokens does not fail it.
            Ok(match (acquired, value, need) {
                (Ok(Acquired::Token(token)), found, _) => {
                    Ok(FillStep::Answer(FillAnswer::Fill { token, token_ms, found }))
                }
                (_, Some(found), RefillNeed::Early | RefillNeed::Nothing) => {
                    Ok(FillStep::Answer(FillAnswer::Hit(found)))
                }
                (_, Some(found), RefillNeed::Refill(age_ms)) if request.stale_ok => {
                    Ok(FillStep::Answer(FillAnswer::Stale { found, age_ms }))
                }
                (Err(error), _, _) => Err(error),
                (Ok(Acquired::Taken(_)), _, _) if !may_wait => {
                    Ok(FillStep::Answer(FillAnswer::Busy))
                }
                (Ok(Acquired::Taken(expires_at)), _, _) => inner
                    .fill_tokens
                    .wait(hash, &request.key)
                    .map(|waiter| FillStep::Wait(waiter, expires_at)),
            })
        })
    }

    /// Sets `since` on the fills: the version up to which their key is known to be unchanged. Apply detects later
    /// changes. A fill without `since` is refused at apply, not here, so that a retry of an applied fill gets its
    /// remembered reply.
    pub(super) fn validate_fills(&self, writes: &mut [Write], term: u64) {
        for write in writes {
            let Command::Fill(fill) = &mut write.command else { continue };
            fill.since = self.inner.replica.with_machine(|machine| {
                let at = (machine.hash_of(&fill.key), &fill.key[..]);
                let unchanged = machine.version_for(&fill.key);
                let state_at =
                    |version| self.inner.fill_tokens.state_of(at, term, version, fill.token);
                let state = match (state_at(machine.version()), machine.source_version(&fill.key)) {
                    // The slot's previous shard may have issued it.
                    (TokenState::Invalid, Some(version)) => state_at(version),
                    (state, _) => state,
                };
                match state {
                    TokenState::Current => Some(unchanged),
                    TokenState::Overdue => {
                        self.inner.fill_counters.late.inc();
                        Some(unchanged)
                    }
                    TokenState::IssuedAt(version) => Some(version),
                    TokenState::Invalid => None,
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::{Found, Value, ValueKind, Version};

    use super::*;

    fn value(stale_ms: Option<u64>, fresh_ms: Option<u64>) -> Refilled {
        let value = Value { data: "v".into(), kind: ValueKind::Text };
        let found = Found { value, version: Version(1), ttl_ms: None };
        Refilled { found, stale_ms, fresh_ms, cost_ms: 100 }
    }

    #[test]
    fn a_refresh_comes_early_as_often_as_xfetch_says() {
        assert_eq!(need(&value(Some(3), Some(0)), 0, 1.0), RefillNeed::Refill(3));
        assert_eq!(need(&value(None, None), 1_000, f64::MIN_POSITIVE), RefillNeed::Nothing);
        assert_eq!(need(&value(None, Some(100)), 0, f64::MIN_POSITIVE), RefillNeed::Nothing);
        // A value that took 100 ms and has 100 ms left is refreshed by one caller of e.
        let early = (1..=1_000u32)
            .filter(|n| {
                need(&value(None, Some(100)), 1_000, f64::from(*n) / 1_000.0) == RefillNeed::Early
            })
            .count();
        assert!((360..=370).contains(&early), "{early} of 1000, 1/e is 368");
        let twice = (1..=1_000u32)
            .filter(|n| {
                need(&value(None, Some(100)), 2_000, f64::from(*n) / 1_000.0) == RefillNeed::Early
            })
            .count();
        assert!((600..=610).contains(&twice), "{twice} of 1000, 1/sqrt(e) is 607");
    }
}
