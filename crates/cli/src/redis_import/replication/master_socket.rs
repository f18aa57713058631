//! Reads and writes the socket of a replication link within a time limit.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::exit::Error;

/// Redis's default `repl-timeout`. A master sends a ping every 10 s.
const SILENCE_MAX: Duration = Duration::from_secs(60);
pub(super) const READ_BYTES: usize = 256 << 10;
pub(super) const CLOSED: &str = "the source closed the connection";

pub(super) fn lost(why: impl ToString) -> Error {
    Error::Unavailable(why.to_string())
}

pub(super) async fn in_time<T>(step: impl Future<Output = io::Result<T>>) -> Result<T, Error> {
    timeout(SILENCE_MAX, step).await.map_err(|_| lost("the source is silent"))?.map_err(lost)
}

pub(super) async fn send(
    socket: &mut (impl AsyncWrite + Unpin),
    words: &[&str],
) -> Result<(), Error> {
    let command = redis::cmd(words[0]).arg(&words[1..]).get_packed_command();
    in_time(socket.write_all(&command)).await?;
    in_time(socket.flush()).await
}
