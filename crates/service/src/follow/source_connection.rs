//! The follower's side of one stream: reads its messages in batches, and notices silence.

use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::limits::BATCH_BYTES_MAX;
use tokio::time::timeout;

use super::link_format::{
    ChunkJoiner, LinkMessage, LinkRequest, LinkStep, SourceIdentity, trees, work_bytes,
};
use crate::control::source_dialer::{LinkStream, SourceAccess, SourceDialer};

/// A healthy source reports progress four times a second.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// A batch ends with the message that reaches this size.
const RECEIVED_BYTES_MAX: usize = 4 * BATCH_BYTES_MAX;
/// The source's clock may run slower than this node's by one part in so many.
const DRIFT_PARTS: u32 = 2_000;

/// The messages that have arrived, with adjacent steps joined.
#[derive(Debug, Default)]
pub(super) struct Received {
    pub(super) messages: Vec<LinkMessage>,
    /// The stream so far holds every write that the source acknowledged before this instant.
    pub(super) as_of: Option<Instant>,
    /// On the link.
    pub(super) bytes: u64,
}

pub(crate) struct SourceConnection {
    chunks: LinkStream,
    joiner: ChunkJoiner,
    bytes: u64,
    /// An error that follows the last batch.
    broken: Option<String>,
    /// The greeting's time, estimated from the message that was least delayed. So lag needs no common clock, and omits
    /// only the link's least delay.
    greeted: Instant,
    estimated: Instant,
}

impl SourceConnection {
    /// Asks again without the flags of kept strings if the source's build lacks level 6.
    pub(crate) async fn open(
        dialer: &dyn SourceDialer,
        addr: &str,
        access: &SourceAccess,
        request: &LinkRequest,
    ) -> Result<(Self, SourceIdentity), String> {
        match Self::dial(dialer, addr, access, request).await {
            Err(problem) if request.has_kept_keys && LinkRequest::is_unreadable(&problem) => {
                let request = LinkRequest { has_kept_keys: false, ..request.clone() };
                Self::dial(dialer, addr, access, &request).await
            }
            opened => opened,
        }
    }

    async fn dial(
        dialer: &dyn SourceDialer,
        addr: &str,
        access: &SourceAccess,
        request: &LinkRequest,
    ) -> Result<(Self, SourceIdentity), String> {
        let chunks = timeout(SILENCE_MAX, dialer.open(addr, access, request.encode())).await;
        Self::read_greeting(chunks.map_err(|_| format!("no answer within {SILENCE_MAX:?}"))??).await
    }

    async fn read_greeting(chunks: LinkStream) -> Result<(Self, SourceIdentity), String> {
        let (chunks, joiner) = (chunks.fuse().boxed(), ChunkJoiner::default());
        let mut this = SourceConnection {
            chunks,
            joiner,
            bytes: 0,
            broken: None,
            greeted: now(),
            estimated: now(),
        };
        let Some((LinkMessage::Greeting(source), _)) = this.next_message().await? else {
            return Err("the stream has no greeting".to_owned());
        };
        Ok((SourceConnection { greeted: now(), ..this }, source))
    }

    /// Waits for one message, and adds those that have arrived too: a slow log gets larger entries. `None` at the end.
    pub(super) async fn receive(&mut self) -> Result<Option<Received>, String> {
        self.broken.take().map_or(Ok(()), Err)?;
        let (mut received, mut size) = (Received::default(), 0);
        let mut next = self.next_message().await?;
        while let Some((message, bytes)) = next.take() {
            if let LinkMessage::Step(step) = &message {
                received.as_of = self.as_of(step).or(received.as_of);
                size += work_bytes(&step.events);
            }
            match (received.messages.last_mut(), message) {
                (Some(LinkMessage::Step(last)), LinkMessage::Step(step))
                    if trees(&last.events).next().is_none() =>
                {
                    last.events.extend(step.events);
                    (last.cursor, last.version_epoch) = (step.cursor, step.version_epoch);
                }
                (_, message) => received.messages.push(message),
            }
            size += bytes;
            if size < RECEIVED_BYTES_MAX {
                match self.next_message().now_or_never() {
                    Some(Ok(message)) => next = message,
                    Some(Err(problem)) => self.broken = Some(problem),
                    None => {}
                }
            }
        }
        received.bytes = std::mem::take(&mut self.bytes);
        Ok((size > 0).then_some(received))
    }

    /// A message and its encoded size. Cancel safe.
    async fn next_message(&mut self) -> Result<Option<(LinkMessage, usize)>, String> {
        loop {
            let chunk = timeout(SILENCE_MAX, self.chunks.next()).await.map_err(|_| {
                format!("silent for {SILENCE_MAX:?}: the link is down, or a shard of the source has no leader")
            })?;
            let Some(chunk) = chunk.transpose()? else { return Ok(None) };
            self.bytes += chunk.len() as u64;
            if let Some(encoded) = self.joiner.push(chunk).map_err(|error| error.to_string())? {
                let bytes = encoded.len();
                return Ok(Some((
                    LinkMessage::decode(encoded).map_err(|error| error.to_string())?,
                    bytes,
                )));
            }
        }
    }

    /// The step's progress, on this node's clock.
    fn as_of(&mut self, step: &LinkStep) -> Option<Instant> {
        let (at, sent) = (now(), Duration::from_millis(step.sent_ms));
        let drifted = self.greeted + (at - self.estimated) / DRIFT_PARTS;
        (self.greeted, self.estimated) = (drifted.min(at.checked_sub(sent)?), at);
        (self.greeted + sent).checked_sub(Duration::from_millis(step.age_ms?))
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::future::BoxFuture;
    use futures_util::stream;
    use raftcache_core::feed::Cursor;
    use raftcache_core::types::{SlotSet, wire};

    use super::*;

    /// Sends a greeting and steps with `(sent_ms, age_ms)`, and then `rest`.
    async fn connection(steps: &[(u64, Option<u64>)], rest: LinkStream) -> SourceConnection {
        let mut chunks = LinkMessage::Greeting(SourceIdentity {
            cluster_id: 1,
            version_epoch: 0,
            redis_addr: None,
        })
        .chunks();
        for &(sent_ms, age_ms) in steps {
            let step = LinkStep {
                events: Vec::new(),
                cursor: Cursor::new(1),
                version_epoch: 0,
                sent_ms,
                age_ms,
            };
            chunks.extend(LinkMessage::Step(step).chunks());
        }
        SourceConnection::read_greeting(stream::iter(chunks).map(Ok).chain(rest).boxed())
            .await
            .unwrap()
            .0
    }

    /// Answers as a build of level 5 does.
    #[derive(Debug)]
    struct OlderSource;

    impl SourceDialer for OlderSource {
        fn open(
            &self,
            _: &str,
            _: &SourceAccess,
            request: Bytes,
        ) -> BoxFuture<'static, Result<LinkStream, String>> {
            let source = SourceIdentity { cluster_id: 1, version_epoch: 0, redis_addr: None };
            let chunks = stream::iter(LinkMessage::Greeting(source).chunks()).map(Ok).boxed();
            let checked = wire::check_format("replication request", request[0], 1..=4);
            std::future::ready(checked.map(|()| chunks).map_err(|error| error.to_string())).boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_older_source_is_asked_again_in_its_format() {
        let (slots, cursor) = (SlotSet::all(), Cursor::new(1));
        let request = LinkRequest {
            slots,
            cursor,
            bytes_per_second: 0,
            has_kept_keys: true,
            libraries_after: Default::default(),
        };
        let opened =
            SourceConnection::open(&OlderSource, "", &SourceAccess::default(), &request).await;
        assert_eq!(opened.unwrap().1.cluster_id, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_backlog_counts_as_lag_and_silence_ends_the_stream() {
        let mut link =
            connection(&[(300, Some(100)), (400, None)], stream::pending().boxed()).await;
        tokio::time::advance(Duration::from_secs(2)).await;
        let received = link.receive().await.unwrap().unwrap();
        assert_eq!(received.messages.len(), 1, "the steps are joined");
        assert_eq!(received.as_of.unwrap().elapsed().as_millis(), 1_799, "1 ms may be drift");
        assert!(link.receive().await.unwrap_err().starts_with("silent for 5s"));
    }

    #[tokio::test(start_paused = true)]
    async fn messages_before_an_error_are_delivered() {
        let mut link =
            connection(&[(0, None)], stream::iter([Err("reset".to_owned())]).boxed()).await;
        assert_eq!(link.receive().await.unwrap().unwrap().messages.len(), 1);
        assert_eq!(link.receive().await.unwrap_err(), "reset");
    }
}
