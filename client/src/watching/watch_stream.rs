//! A watch as a `Stream`.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use futures_util::{Stream, TryStreamExt as _};

use super::resuming::ResumingWatch;
use super::watch_options::WatchOptions;
use super::watch_update::WatchUpdate;
use crate::calls::Client;
use crate::error::Error;

type NextUpdate = BoxFuture<'static, Result<(WatchUpdate, ResumingWatch), Error>>;

/// The updates of one watch. It resumes at any node after a failure, without a gap or a duplicate.
///
/// The stream ends only after an error that a retry cannot fix, such as a revoked right. Drop it to stop watching.
#[must_use]
pub struct WatchStream {
    /// `None` after an error.
    next: Option<NextUpdate>,
    cursor: String,
}

impl Client {
    /// Starts a watch on a connection of its own. It reports every write that begins after this call has returned.
    ///
    /// ```no_run
    /// use raftcache_client::{Client, Error, WatchOptions, WatchUpdate};
    ///
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// let mut watch = client.watch(WatchOptions::prefix("user:").with_values()).await?;
    /// while let Some(update) = watch.message().await? {
    ///     match update {
    ///         WatchUpdate::Events(events) => println!("{events:?}"),
    ///         WatchUpdate::Resync(gap) => println!("missed changes: {}", gap.reason),
    ///         _ => {}
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the request is refused, or no node starts the watch within the deadline.
    pub async fn watch(&self, options: WatchOptions) -> Result<WatchStream, Error> {
        Ok(WatchStream::of(Box::pin(ResumingWatch::start(self, options.request)).await?))
    }
}

impl WatchStream {
    fn of(mut watch: ResumingWatch) -> Self {
        let cursor = watch.cursor().to_owned();
        let next = async move { Ok((watch.next().await?, watch)) };
        WatchStream { next: Some(Box::pin(next)), cursor }
    }

    /// The position after the last update, for [`WatchOptions::after`].
    pub fn cursor(&self) -> &str {
        &self.cursor
    }

    /// The next update; `None` after an error. Cancelling the call loses no update.
    ///
    /// # Errors
    /// If the watch cannot be resumed.
    pub async fn message(&mut self) -> Result<Option<WatchUpdate>, Error> {
        self.try_next().await
    }
}

impl Stream for WatchStream {
    type Item = Result<WatchUpdate, Error>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Some(next) = &mut self.next else { return Poll::Ready(None) };
        let result = ready!(next.as_mut().poll(cx));
        self.next = None;
        Poll::Ready(Some(result.map(|(update, watch)| {
            *self = WatchStream::of(watch);
            update
        })))
    }
}

impl fmt::Debug for WatchStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WatchStream").field("cursor", &self.cursor).finish_non_exhaustive()
    }
}
