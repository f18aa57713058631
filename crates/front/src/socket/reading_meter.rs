//! Measures how a client reads its replies, by the bytes that its socket takes (docs/adr/0022-clients-wait.md).
//!
//! A pause says little. The client's kernel opens its window in steps, which grow with its buffer, so a steady reader can
//! show no progress for many seconds. But the socket has always taken at least what the client has read. So the meter
//! compares the client with a reader of the least rate, and no client that keeps that rate ever falls behind.
//!
//! A client that hangs just after it has read much is therefore closed only after the whole `clients.stall_timeout`.

use raftcache_base::reply_budget::ReadingPace;

/// The least rate, as the time for one byte: 50 KB/s.
const BYTE_US: u64 = 20;
/// A write that blocks for this long is a pause.
pub(super) const PAUSE_US: u64 = 200_000;
/// A client is slow once its pauses add up to this.
const SLOW_PAUSES_US: u64 = 1_000_000;
/// A client is quick once it has taken this much without a pause. That is more than the kernels hold.
const QUICK_BYTES: usize = 4 << 20;

/// Times are those of the connection's `Activity`.
#[derive(Debug, Default)]
pub(super) struct ReadingMeter {
    /// When a reader of the least rate has read all that was written.
    read_by_us: u64,
    /// Written since the last pause.
    quick_bytes: usize,
    /// The pauses since the client was last quick.
    paused_us: u64,
}

impl ReadingMeter {
    /// The socket has taken `bytes`, after it had blocked for `blocked_for_us`.
    pub(super) fn on_progress(&mut self, now_us: u64, bytes: usize, blocked_for_us: u64) {
        let read_by_us = self.read_by_us.max(now_us) + bytes as u64 * BYTE_US;
        // Of more than the kernels hold, the client has surely read the rest.
        self.read_by_us = read_by_us.min(now_us + QUICK_BYTES as u64 * BYTE_US);
        if blocked_for_us > PAUSE_US {
            self.quick_bytes = 0;
            self.paused_us += blocked_for_us;
        } else {
            self.quick_bytes = self.quick_bytes.saturating_add(bytes);
        }
        if self.quick_bytes >= QUICK_BYTES {
            self.paused_us = 0;
        }
    }

    /// The client shows in another way that it runs, so it is not behind before the ordinary time-out.
    pub(super) fn excuse(&mut self, now_us: u64) {
        self.read_by_us = now_us + QUICK_BYTES as u64 * BYTE_US;
    }

    pub(super) fn pace(&self) -> ReadingPace {
        match (self.quick_bytes >= QUICK_BYTES, self.paused_us >= SLOW_PAUSES_US) {
            (true, _) => ReadingPace::Quick,
            (false, true) => ReadingPace::Slow,
            (false, false) => ReadingPace::Unknown,
        }
    }

    /// Whether the client reads below the least rate. `unsent_bytes` of the written ones are still in this node's kernel.
    pub(super) fn is_behind(&self, now_us: u64, unsent_bytes: usize) -> bool {
        now_us + unsent_bytes as u64 * BYTE_US > self.read_by_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: u64 = 1_000_000;
    const SEND_BUFFER_BYTES: usize = 1 << 20;

    #[test]
    fn a_client_has_the_time_to_read_what_its_kernel_has_taken() {
        for (step_bytes, step_us) in [(100_000, 2 * S), (1_000_000, 20 * S)] {
            let mut meter = ReadingMeter::default();
            meter.on_progress(0, SEND_BUFFER_BYTES + step_bytes, 0);
            for step in 1..10 {
                assert!(!meter.is_behind(step * step_us, SEND_BUFFER_BYTES));
                meter.on_progress(step * step_us, step_bytes, step_us);
            }
            assert!(meter.is_behind(10 * step_us + 1, SEND_BUFFER_BYTES));
        }
    }

    #[test]
    fn one_short_pause_makes_no_client_slow() {
        let mut meter = ReadingMeter::default();
        let steps = [(QUICK_BYTES, 0), (1, S / 2), (1, S / 2), (1, 0), (QUICK_BYTES, 0)];
        let paces = steps.map(|(bytes, blocked_for_us)| {
            meter.on_progress(0, bytes, blocked_for_us);
            meter.pace()
        });
        let (quick, slow) = (ReadingPace::Quick, ReadingPace::Slow);
        assert_eq!(paces, [quick, ReadingPace::Unknown, slow, slow, quick]);
    }
}
