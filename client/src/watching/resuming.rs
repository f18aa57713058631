//! Keeps one watch open: resumes it at another node when its call fails or makes no progress.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic::Streaming;

use super::watch_update::WatchUpdate;
use crate::answers::duration;
use crate::attempts::Attempts;
use crate::calls::Client;
use crate::commands::scan::anywhere;
use crate::error::{Error, Failure};
use crate::node::Node;
use crate::pb;
use crate::pb::watch_response::Notice;
use crate::shared::backoff::Backoff;
use crate::shared::clock::{Instant, now};

/// How late progress may be: longer than a failover. It doubles while nothing arrives, so that a large response
/// passes a slow link.
const PROGRESS_TIMEOUT: Backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(60));

/// A node's clock is taken to run at most one part in this many faster than the client's.
const CLOCK_DRIFT_PARTS: u32 = 1_000;

/// The call at one node.
struct WatchCall {
    responses: Streaming<pb::WatchResponse>,
    /// Earlier than the node's arrival time, from which progress counts.
    sent: Instant,
    /// Time spent waiting since the last progress. A slow consumer does not add to it.
    waited: Duration,
}

pub(super) struct ResumingWatch {
    client: Client,
    /// Has the cursor of the last update.
    request: pb::WatchRequest,
    call: Option<WatchCall>,
    /// The nodes of this round of attempts. The others come first.
    tried: Vec<Arc<Node>>,
    backoff: Backoff,
    progress_timeout: Backoff,
    /// Every write that was acknowledged before this instant has been returned. `None` after a gap.
    pub(super) complete_until: Option<Instant>,
}

impl ResumingWatch {
    /// Returns once a node has started the watch, or fails at the client's deadline.
    pub(super) async fn start(client: &Client, request: pb::WatchRequest) -> Result<Self, Error> {
        let options = &client.inner.options;
        let mut watch = ResumingWatch {
            client: client.clone(),
            request,
            call: None,
            tried: Vec::new(),
            backoff: Backoff::new(options.pause_min, options.pause_max),
            progress_timeout: PROGRESS_TIMEOUT,
            complete_until: None,
        };
        watch.connect().await.map_err(|failure| watch.error(failure))?;
        Ok(watch)
    }

    pub(super) fn cursor(&self) -> &str {
        &self.request.cursor
    }

    /// Replaces a call that is older than `age`. The allowance for clock drift grows with a call's age.
    pub(super) fn renew_after(&mut self, age: Duration) {
        self.call.take_if(|call| call.sent.elapsed() > age);
    }

    /// The next update. An error is final.
    pub(super) async fn next(&mut self) -> Result<WatchUpdate, Error> {
        loop {
            match self.receive().await {
                Ok(update) => return Ok(update),
                Err(failure) if !failure.again() => return Err(self.error(failure)),
                Err(failure) => tracing::debug!(why = failure.message, "a watch resumes"),
            }
            self.call = None;
            sleep(self.backoff.spread(rand::random())).await;
            match self.connect().await {
                Ok(()) => {}
                Err(failure) if !failure.again() => return Err(self.error(failure)),
                Err(failure) => return Ok(WatchUpdate::Interrupted(self.error(failure))),
            }
        }
    }

    async fn receive(&mut self) -> Result<WatchUpdate, Failure> {
        let call = self.call.as_mut().ok_or_else(Failure::ended)?;
        let interval = self.request.progress_interval.map_or(Duration::ZERO, duration);
        let left = (interval + self.progress_timeout.clone().pause()).saturating_sub(call.waited);
        let asked = now();
        let Ok(response) = timeout(left, read(&mut call.responses)).await else {
            self.progress_timeout.pause();
            return Err(Failure::silent(true, "the node reports no progress"));
        };
        let mut response = response?;
        call.waited += asked.elapsed();
        match &response.notice {
            Some(Notice::Progress(progress)) => {
                // Counted from the request, so that a delayed response cannot look fresh.
                let since = progress.complete_until.map(duration);
                let until = since
                    .and_then(|since| call.sent.checked_add(since - since / CLOCK_DRIFT_PARTS));
                self.complete_until = self.complete_until.max(until.min(Some(now())));
                call.waited = Duration::ZERO;
                self.progress_timeout.reset();
                self.backoff.reset();
                self.tried.drain(..self.tried.len().saturating_sub(1));
            }
            Some(Notice::Resync(_)) => self.complete_until = None,
            _ => {}
        }
        self.request.cursor = std::mem::take(&mut response.cursor);
        WatchUpdate::of(response)
    }

    /// Tries nodes in turn until the client's deadline.
    async fn connect(&mut self) -> Result<(), Failure> {
        let (started, deadline) = (now(), self.client.deadline);
        let left = || deadline.saturating_sub(started.elapsed());
        // An attempt includes a handshake, a login and a round to each watched shard.
        let attempt = self.client.inner.options.attempt.max(deadline / 3);
        loop {
            let failure = match timeout(attempt.min(left()), self.attempt()).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(failure)) => failure,
                Err(_) => Failure::silent(true, "the watch did not start in time"),
            };
            let pause = self.backoff.spread(rand::random());
            let pause = pause.max(failure.retry_after.unwrap_or_default().min(attempt));
            if !failure.again() || pause >= left() {
                return Err(failure);
            }
            sleep(pause).await;
        }
    }

    async fn attempt(&mut self) -> Result<(), Failure> {
        let router = &self.client.inner.router;
        let choice = router.pick(anywhere(), true, &self.tried).ok_or_else(|| router.no_node())?;
        if choice.is_among(&self.tried) {
            self.tried.clear();
        }
        let mut connection = router.own_connection(&choice.node);
        self.tried.push(choice.node);
        let sent = now();
        let responses = connection.watch(self.request.clone()).await;
        let mut responses = responses.map_err(|status| Failure::of_status(&status))?.into_inner();
        let first = read(&mut responses).await?;
        if !matches!(first.notice, Some(Notice::Started(_))) {
            return Err(Failure::bad_answer("a watch that does not begin with `started`"));
        }
        self.request.cursor = first.cursor;
        self.call = Some(WatchCall { responses, sent, waited: Duration::ZERO });
        Ok(())
    }

    fn error(&self, failure: Failure) -> Error {
        let error = Attempts::new(false, &self.client.inner.options).final_error(failure, false);
        Error { attempts: self.backoff.taken().max(1), ..error }
    }
}

async fn read(responses: &mut Streaming<pb::WatchResponse>) -> Result<pb::WatchResponse, Failure> {
    responses
        .message()
        .await
        .map_err(|status| Failure::of_status(&status))?
        .ok_or_else(Failure::ended)
}
