//! The figures of `INFO` that are sums or maxima over all clients.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftcache_base::auth::User;
use raftcache_base::metrics::heaviest::Heaviest;
use raftcache_base::metrics::time_ledger::{ClientLabel, Effort};
use raftcache_base::runtime::clock::{Instant, now};

use super::{Client, ClientType, Clients};
use crate::resp::statistics::usage::Usage;

/// Above so many clients a survey is reused, because each of them may send `INFO` when it connects.
const ALWAYS_SURVEYED_MAX: usize = 256;
const REUSED_FOR: Duration = Duration::from_millis(100);

/// Bytes read, bytes written, reads and writes.
pub(in crate::resp) type TrafficTotals = [u64; 4];

/// The `TrafficTotals` of one connection.
#[derive(Debug, Default)]
pub(in crate::resp) struct ClientTraffic([AtomicU64; 4]);

impl ClientTraffic {
    #[inline]
    pub(in crate::resp) fn on_read(&self, bytes: usize) {
        let [read_bytes, _, reads, _] = &self.0;
        add(read_bytes, bytes as u64);
        add(reads, 1);
    }

    #[inline]
    pub(in crate::resp) fn on_write(&self, bytes: usize) {
        let [_, written_bytes, _, writes] = &self.0;
        add(written_bytes, bytes as u64);
        add(writes, 1);
    }

    pub(super) fn added_to(&self, totals: TrafficTotals) -> TrafficTotals {
        std::array::from_fn(|at| totals[at] + self.0[at].load(Ordering::Relaxed))
    }
}

/// Only the connection writes its counters, so they need no locked instruction.
#[inline]
fn add(counter: &AtomicU64, more: u64) {
    counter.store(counter.load(Ordering::Relaxed).wrapping_add(more), Ordering::Relaxed);
}

/// What clients have counted and handed over, at the latest when they disconnected, and the last survey.
#[derive(Debug, Default)]
pub(super) struct DepartedClients {
    pub(super) usage: Usage,
    /// The commands and clients that the time ledger has yet to collect.
    pub(super) uncollected: (Usage, Heaviest<ClientLabel, Effort>),
    traffic: TrafficTotals,
    last_survey: Option<(Instant, ClientSurvey)>,
}

impl DepartedClients {
    pub(super) fn add(&mut self, client: &Client) {
        self.take_usage(client);
        self.traffic = client.traffic.added_to(self.traffic);
    }

    /// Takes over the client's command statistics.
    pub(super) fn take_usage(&mut self, client: &Client) {
        let state = &mut *client.state.lock();
        let (effort, (commands, clients)) = (state.usage.effort(), &mut self.uncollected);
        if effort.calls > 0 {
            let user = state.user.as_deref().map(User::name);
            clients.add(&ClientLabel::new(Some(client.address().ip()), &state.name, user), effort);
        }
        state.reset_calls += effort.calls;
        commands.add(&state.usage);
        self.usage.take(&mut state.usage);
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(in crate::resp) struct ClientSurvey {
    /// Also of disconnected clients.
    pub(in crate::resp) traffic: TrafficTotals,
    pub(in crate::resp) memory_bytes: usize,
    /// Of input and of output, bytes.
    pub(in crate::resp) largest_buffers: [usize; 2],
    pub(in crate::resp) subscribers: usize,
    pub(in crate::resp) watching: usize,
}

impl Clients {
    pub(in crate::resp) fn survey(&self) -> ClientSurvey {
        let mut departed = self.departed.lock();
        let clients = self.by_id.lock();
        if let Some((taken, survey)) = departed.last_survey
            && clients.len() > ALWAYS_SURVEYED_MAX
            && now() < taken + REUSED_FOR
        {
            return survey;
        }
        let mut survey = ClientSurvey { traffic: departed.traffic, ..ClientSurvey::default() };
        for client in clients.values() {
            let state = client.state.lock();
            let ([input, output], buffers) = (survey.largest_buffers, state.buffers);
            survey.traffic = client.traffic.added_to(survey.traffic);
            survey.memory_bytes += buffers.client_bytes();
            survey.largest_buffers = [
                input.max(buffers.input + buffers.input_free + buffers.arguments),
                output.max(buffers.output),
            ];
            survey.subscribers += usize::from(state.kind() == ClientType::PubSub);
            survey.watching += usize::from(state.watched > 0);
        }
        departed.last_survey = Some((now(), survey));
        survey
    }
}
