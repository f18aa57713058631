//! Client settings.

use std::time::Duration;

use raftcache_common::limits;

/// Longest interval between refreshes of the routing table.
const REFRESH_EVERY_MAX: Duration = Duration::from_secs(24 * 3_600);

/// Which gRPC calls carry the operations.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallMode {
    /// One `Pipeline` stream per connection, shared by all callers. It has two to four times the throughput of unary
    /// calls, which each open an HTTP/2 stream.
    Pipeline,
    /// One unary call per operation.
    Unary,
}

/// Settings of a [`Client`](super::Client). `Options::new` gives the defaults.
#[derive(Clone, Debug)]
pub struct Options {
    /// gRPC addresses, `host:port`, of some nodes; one that answers is enough.
    pub seeds: Vec<String>,
    /// How long an operation may take, including retries and backoff. The default of 5 s becomes 10 s for a script, and
    /// 30 s for a request or reply of several MiB.
    pub deadline: Duration,
    /// Time-out of one attempt, so that a hung node does not use up the whole deadline.
    pub attempt: Duration,
    /// Most attempts of one operation, at least 1.
    pub attempts_max: u32,
    /// First backoff before a retry. It doubles each time, and half of it is jitter.
    pub pause_min: Duration,
    /// Longest backoff, unless a node asks for a longer one.
    pub pause_max: Duration,
    /// Connections to each node, 1 to 64.
    pub connections: usize,
    /// Most operations in flight on one connection. As many again may queue, and as many again may block at the node
    /// for another caller's fill.
    pub in_flight_max: usize,
    /// Sends a read to a second node if it has no reply after this long, and takes the first reply. `None` turns
    /// hedging off. Writes are never hedged.
    pub hedge_after: Option<Duration>,
    /// Interval of the periodic refresh of the routing table. Leaders can change without a new epoch.
    pub refresh_every: Duration,
    /// Consecutive connection failures that open a node's circuit breaker.
    pub breaker_failures: u32,
    /// How long the breaker stays open the first time. The time doubles, up to sixteen times this.
    pub breaker_open: Duration,
    /// Whether operations travel on streams or as unary calls.
    pub call_mode: CallMode,
}

impl Options {
    /// The default settings, with these seeds.
    pub fn new(seeds: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Options {
            seeds: seeds.into_iter().map(Into::into).collect(),
            deadline: Duration::from_millis(limits::DEADLINE_MS_DEFAULT),
            attempt: Duration::from_secs(1),
            attempts_max: 64,
            pause_min: Duration::from_millis(4),
            pause_max: Duration::from_millis(250),
            connections: 2,
            in_flight_max: limits::PIPELINE_IN_FLIGHT_MAX / 2,
            hedge_after: None,
            refresh_every: Duration::from_secs(5),
            breaker_failures: 3,
            breaker_open: Duration::from_millis(250),
            call_mode: CallMode::Pipeline,
        }
    }

    /// Names the first invalid setting.
    pub(super) fn check(&self) -> Result<(), String> {
        let longest = Duration::from_millis(limits::DEADLINE_MS_MAX);
        if self.seeds.is_empty() {
            return Err("seeds: at least one address".to_owned());
        }
        for (name, time) in [
            ("deadline", self.deadline),
            ("attempt", self.attempt),
            ("pause_min", self.pause_min),
            ("pause_max", self.pause_max),
            ("breaker_open", self.breaker_open),
        ] {
            if time.is_zero() || time > longest {
                return Err(format!("{name}: more than 0 and at most {longest:?}"));
            }
        }
        if self.refresh_every.is_zero() || self.refresh_every > REFRESH_EVERY_MAX {
            return Err(format!("refresh_every: more than 0 and at most {REFRESH_EVERY_MAX:?}"));
        }
        for (name, number, most) in [
            ("attempts_max", self.attempts_max as usize, 10_000),
            ("breaker_failures", self.breaker_failures as usize, 10_000),
            ("connections", self.connections, 64),
            ("in_flight_max", self.in_flight_max, limits::PIPELINE_IN_FLIGHT_MAX),
        ] {
            if !(1..=most).contains(&number) {
                return Err(format!("{name}: {number} is not within 1..={most}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_makes_no_sense_is_named() {
        let good = Options::new(["127.0.0.1:8080"]);
        assert_eq!(good.check(), Ok(()));
        let none: [&str; 0] = [];
        assert!(Options::new(none).check().unwrap_err().starts_with("seeds"));
        let bad = Options { deadline: Duration::from_secs(61), ..good.clone() };
        assert!(bad.check().unwrap_err().starts_with("deadline"));
        let bad = Options { pause_min: Duration::ZERO, ..good.clone() };
        assert!(bad.check().unwrap_err().starts_with("pause_min"));
        let bad = Options { connections: 65, ..good.clone() };
        assert_eq!(bad.check().unwrap_err(), "connections: 65 is not within 1..=64");
        let bad = Options { refresh_every: Duration::MAX, ..good.clone() };
        assert!(bad.check().unwrap_err().starts_with("refresh_every"));
        let bad = Options { attempts_max: 0, ..good };
        assert!(bad.check().unwrap_err().starts_with("attempts_max"));
    }
}
