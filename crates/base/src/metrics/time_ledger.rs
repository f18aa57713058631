//! The commands, scripts and clients that took this node's time in the last minute, for `raftcache top`.
//!
//! Commands and clients are counted at the client's node, and scripts where they run. Redis connections count for
//! themselves, so the ledger collects from them each second and before it is read.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::ops::AddAssign;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_core::types::script::{Invocation, ScriptSha};
use serde::{Deserialize, Serialize};

use super::heaviest::{Heaviest, Weight, ranked};
use crate::runtime::clock::{Instant, now};

const WINDOW: Duration = Duration::from_secs(60);
/// The window moves in such steps.
const PERIOD: Duration = Duration::from_secs(10);
/// Rows of each list in a node's report. It exceeds the number of commands.
const REPORTED_MAX: usize = 512;
/// Bytes that are kept of a client's or a user's name, and of a script's text.
const TEXT_MAX: usize = 128;

/// Calls and their time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Effort {
    pub calls: u64,
    pub ran_ns: u64,
    pub waited_ns: u64,
}

impl AddAssign for Effort {
    fn add_assign(&mut self, more: Effort) {
        self.calls = self.calls.saturating_add(more.calls);
        self.ran_ns = self.ran_ns.saturating_add(more.ran_ns);
        self.waited_ns = self.waited_ns.saturating_add(more.waited_ns);
    }
}

impl Weight for Effort {
    /// Commands such as `PING` run in no shard, and rank by their number.
    fn weight(&self) -> u64 {
        self.ran_ns.saturating_add(self.calls)
    }
}

/// It has no port, so that the connections of a pool add up.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ClientLabel {
    pub address: Option<IpAddr>,
    pub name: String,
    pub user: Option<String>,
}

impl ClientLabel {
    pub fn new(address: Option<IpAddr>, name: &str, user: Option<&str>) -> Self {
        let cut = |text: &str| text[..text.floor_char_boundary(TEXT_MAX)].to_owned();
        ClientLabel {
            address: address.map(|ip| ip.to_canonical()),
            name: cut(name),
            user: user.map(cut),
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum ScriptLabel {
    /// With the start of its text.
    Script(ScriptSha, Vec<u8>),
    Function(String),
}

/// The lists of one node, or of the cluster. The heaviest row comes first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct TimeReport {
    pub window_ms: u64,
    pub commands: Vec<(String, Effort)>,
    pub scripts: Vec<(ScriptLabel, Effort)>,
    pub clients: Vec<(ClientLabel, Effort)>,
}

impl TimeReport {
    pub fn merge(self, other: TimeReport) -> Self {
        TimeReport {
            window_ms: self.window_ms.max(other.window_ms),
            commands: ranked(self.commands.into_iter().chain(other.commands)),
            scripts: ranked(self.scripts.into_iter().chain(other.scripts)),
            clients: ranked(self.clients.into_iter().chain(other.clients)),
        }
    }
}

/// Cuts ranked rows to `count`. The row with the most calls stays: a flood of cheap commands costs more than its run time.
pub fn keep_top<K>(rows: &mut Vec<(K, Effort)>, count: usize) {
    let busiest = (0..rows.len()).rev().max_by_key(|at| rows[*at].1.calls);
    if let Some(busiest) = busiest.filter(|at| *at >= count && count > 1) {
        rows.swap(count - 1, busiest);
    }
    rows.truncate(count);
}

/// A front end that counts for itself.
pub trait EffortSource: Send + Sync {
    /// Hands what it has counted to the ledger.
    fn collect(&self);
}

#[derive(Clone, Debug)]
struct Period {
    began: Instant,
    commands: Heaviest<&'static str, Effort>,
    scripts: Heaviest<ScriptLabel, Effort>,
    clients: Heaviest<ClientLabel, Effort>,
}

#[derive(Debug)]
pub struct TimeLedger {
    started: Instant,
    /// Oldest first. parking_lot: held for one batch of additions, or a copy of the pointers.
    periods: Mutex<VecDeque<Arc<Period>>>,
    /// parking_lot: held for a copy.
    sources: Mutex<Vec<Weak<dyn EffortSource>>>,
}

impl Default for TimeLedger {
    fn default() -> Self {
        TimeLedger { started: now(), periods: Mutex::default(), sources: Mutex::default() }
    }
}

fn forget_old(periods: &mut VecDeque<Arc<Period>>, at: Instant) {
    while periods.pop_front_if(|oldest| oldest.began + PERIOD + WINDOW <= at).is_some() {}
}

impl TimeLedger {
    pub fn add_source(&self, source: Weak<dyn EffortSource>) {
        let mut sources = self.sources.lock();
        sources.retain(|source| source.strong_count() > 0);
        sources.push(source);
    }

    /// Brings the ledger and the metrics of commands up to date.
    pub fn collect(&self) {
        let sources = self.sources.lock().clone();
        sources.iter().filter_map(Weak::upgrade).for_each(|source| source.collect());
    }

    fn with_period(&self, at: Instant, add: impl FnOnce(&mut Period)) {
        let mut periods = self.periods.lock();
        if periods.back().is_none_or(|last| last.began + PERIOD <= at) {
            forget_old(&mut periods, at);
            let (commands, scripts, clients) = Default::default();
            periods.push_back(Arc::new(Period { began: at, commands, scripts, clients }));
        }
        add(Arc::make_mut(periods.back_mut().expect("a period was just added")));
    }

    /// Counts requests that have ended by `at`, once by command and once by client.
    pub fn add<'a>(
        &self,
        at: Instant,
        commands: impl IntoIterator<Item = (&'static str, Effort)>,
        clients: impl IntoIterator<Item = (&'a ClientLabel, Effort)>,
    ) {
        self.with_period(at, |period| {
            commands.into_iter().for_each(|(name, effort)| period.commands.add(&name, effort));
            clients.into_iter().for_each(|(label, effort)| period.clients.add(label, effort));
        });
    }

    /// Counts one run of a script or a function, which has ended `at` this time.
    pub fn add_script(&self, at: Instant, invocation: &Invocation<'_>, ran_ns: u64) {
        let (sha, text) = (invocation.source.sha, &invocation.source.text);
        let label = match invocation.function {
            Some(name) => ScriptLabel::Function(name.to_owned()),
            None => ScriptLabel::Script(sha, text[..text.len().min(TEXT_MAX)].to_vec()),
        };
        let effort = Effort { calls: 1, ran_ns, waited_ns: 0 };
        self.with_period(at, |period| period.scripts.add(&label, effort));
    }

    pub fn report(&self) -> TimeReport {
        self.collect();
        let (mut periods, at) = (self.periods.lock().clone(), now());
        forget_old(&mut periods, at);
        let oldest = periods.front().map_or(Duration::ZERO, |oldest| at - oldest.began);
        let window = oldest.max(WINDOW).min(at - self.started);
        let commands = top_of(&periods, |period| &period.commands).into_iter();
        TimeReport {
            window_ms: window.as_millis() as u64,
            commands: commands.map(|(name, effort)| (name.to_owned(), effort)).collect(),
            scripts: top_of(&periods, |period| &period.scripts),
            clients: top_of(&periods, |period| &period.clients),
        }
    }
}

fn top_of<K: Ord + Clone>(
    periods: &VecDeque<Arc<Period>>,
    table: impl Fn(&Period) -> &Heaviest<K, Effort>,
) -> Vec<(K, Effort)> {
    let mut rows = ranked(periods.iter().flat_map(|period| table(period).iter()));
    keep_top(&mut rows, REPORTED_MAX);
    rows.into_iter().map(|(name, effort)| (name.clone(), effort)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_last_minute_counts_and_the_busiest_row_stays() {
        let ledger = TimeLedger::default();
        let effort = |calls, ran_ns| Effort { calls, ran_ns, waited_ns: 0 };
        ledger.add(now(), [("keys", effort(1, 9_000))], []);
        tokio::time::advance(WINDOW).await;
        let later =
            [("eval", effort(1, 5_000)), ("ping", effort(900, 0)), ("get", effort(2, 2_000))];
        ledger.add(now(), later, []);
        let names = |count| {
            let mut rows = ledger.report().commands;
            keep_top(&mut rows, count);
            Vec::from_iter(rows.into_iter().map(|(name, _)| name))
        };
        assert_eq!(names(9), ["keys", "eval", "get", "ping"]);
        tokio::time::advance(PERIOD).await;
        assert_eq!(names(2), ["eval", "ping"]);
    }
}
