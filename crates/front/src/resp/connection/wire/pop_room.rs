//! A connection pops only what its socket can take at once. A reply that waited for a slow client would stay pinned in its
//! shard, and stop the pops of all others (docs/adr/0023-blocking.md).

use std::future::poll_fn;
use std::io;

use super::Wire;

impl Wire {
    /// Writes the output, and waits until the socket has room for the replies of another request.
    pub(super) async fn make_room_for_pops(&mut self) -> io::Result<()> {
        self.drain().await?;
        if self.unwritten_pops.take_doubt_of_room()
            && let Some(watch) = self.socket.watch_room()
        {
            poll_fn(|cx| match self.socket.poll_room(cx, &watch) {
                room if room.is_ready() => room,
                _ => self.poll_backlog(cx),
            })
            .await?;
        }
        Ok(())
    }
}
