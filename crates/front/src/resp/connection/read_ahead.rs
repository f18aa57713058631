//! Reads until the socket is empty before a batch executes, so that a long pipeline costs one round trip between nodes.
//!
//! Each read is parsed before the next. Complete arguments stay in the buffer that they arrived in, so only a partial
//! argument is copied. The connection never waits for more input.

use std::task::Context;

use bytes::Bytes;
use raftcache_core::codec::resp::parse::{Parsed, ProtocolError};
use raftcache_core::types::limits::{HEAVY_BYTES_MIN, TRANSACTION_BYTES_MAX};

use super::RespConnection;
use super::input_buffer::{READ_BYTES_MAX, is_blocking};

// A batch of short commands still fits one request after its last read.
const _: () = assert!(HEAVY_BYTES_MIN + 2 * READ_BYTES_MAX <= TRANSACTION_BYTES_MAX);

impl RespConnection {
    /// Adds the commands that wait in the socket to a batch, up to the first protocol error.
    pub(super) fn read_ahead(
        &mut self,
        cx: &mut Context<'_>,
        requests: &mut Vec<Parsed>,
        commands_max: usize,
    ) -> Option<ProtocolError> {
        let mut earlier = 0;
        // Commands behind a blocking one would hold their memory for its whole wait.
        while self.hold()
            && requests.len() < commands_max
            && self.may_read_ahead()
            && !requests[earlier..].iter().any(is_blocking)
            && self.wire.read_now(cx)
        {
            earlier = requests.len();
            let received_bytes = self.batch_bytes + self.wire.input.len();
            if let broken @ Some(_) = self.parse_into(requests, commands_max) {
                return broken;
            }
            // All parsed input counts, or empty lines and empty arguments would have no bound (INV-8).
            self.batch_bytes = self.batch_bytes.max(received_bytes - self.wire.input.len());
            self.batch_bytes += requests[earlier..].iter().map(overhead_bytes).sum::<usize>();
        }
        None
    }

    fn may_read_ahead(&self) -> bool {
        self.wire.input.was_filled
            && !self.has_heavy_input()
            && !self.session.login.is_stranger()
            // Spare memory is reserved before it is used, which may need a wait.
            && self.spare.is_none()
            && self.share.leaves_half_free(self.parser.awaited_bytes() + READ_BYTES_MAX)
    }
}

/// The memory of a command's list of arguments.
fn overhead_bytes(request: &Parsed) -> usize {
    match request {
        Parsed::Arguments(args) => args.len() * size_of::<Bytes>(),
        Parsed::Refused(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;
    use crate::FrontLimits;
    use crate::resp::connection::tests::connect;
    use crate::resp::tests::front;

    /// Commands of 256 bytes. The first read takes 16 of them, and the second 32.
    fn sets(count: usize) -> String {
        format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$228\r\n{}\r\n", "v".repeat(228)).repeat(count)
    }

    /// The commands of the first batch, which begins with `batch_bytes`.
    async fn first_batch(connection: &mut RespConnection, batch_bytes: usize) -> usize {
        connection.wire.next(usize::MAX).await.unwrap();
        let mut requests = Vec::new();
        assert_eq!(connection.parse(&mut requests), None);
        connection.batch_bytes += batch_bytes;
        let broken = connection.fill_batch(&mut requests).await;
        assert_eq!(broken, None);
        requests.len()
    }

    #[tokio::test]
    async fn a_pipeline_of_several_reads_is_one_request() {
        // With 48 commands, the input ends exactly with a read.
        for (count, tail) in [(100, ""), (48, ""), (100, "*1\r\n"), (100, "*x\r\n")] {
            let (resp, service) = front(FrontLimits::default());
            let (connection, mut client) = connect(resp, &(sets(count) + tail)).await;
            client.shutdown().await.unwrap();
            connection.serve().await;
            let mut replies = String::new();
            client.read_to_string(&mut replies).await.unwrap();
            assert_eq!(replies.lines().count(), count + usize::from(tail.contains('x')));
            assert_eq!(service.seen.lock().len(), 1);
        }
    }

    #[tokio::test]
    async fn reading_ahead_stops_at_each_limit() {
        let usual = FrontLimits::default();
        let (mut few_commands, mut small_budget) = (usual, usual);
        few_commands.resp.pipeline_commands_max = 20;
        small_budget.resp.buffers_size_max = READ_BYTES_MAX;
        let nearly_full = HEAVY_BYTES_MIN - 6_000;
        for (limit, limits, input, batch_bytes, commands) in [
            ("an empty socket", usual, sets(48), 0, 48),
            ("commands", few_commands, sets(100), 0, 20),
            ("budget", small_budget, sets(100), 0, 16),
            ("bytes", usual, sets(100), nearly_full, 48),
            (
                "empty lines",
                usual,
                [sets(16), "\n".repeat(9_000), sets(1)].concat(),
                nearly_full,
                16,
            ),
            ("a blocking command", usual, format!("BLPOP k 0\r\n{}", sets(100)), 0, 16),
        ] {
            let (mut connection, _client) = connect(front(limits).0, &input).await;
            connection.renew_login().await;
            assert_eq!(first_batch(&mut connection, batch_bytes).await, commands, "{limit}");
        }
    }

    #[tokio::test]
    async fn a_client_without_a_login_is_not_read_ahead() {
        let (mut connection, _client) = connect(front(FrontLimits::default()).0, &sets(100)).await;
        assert!(connection.session.login.is_stranger());
        assert_eq!(first_batch(&mut connection, 0).await, 16);
    }
}
