//! One node: its connections and its circuit breaker.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use http::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tonic::transport::Endpoint;

use super::ask::{self, Answer, Answered, Ask};
use super::breaker::Breaker;
use super::error::{Error, Failure, UNREACHABLE};
use super::lane::Lane;
use super::options::{CallMode, Options};
use crate::pb::cache_service_client::CacheServiceClient;
use crate::pb::pipeline_request::Operation;
use crate::pb::pipeline_response::Result as Reply;
use crate::shared::channel::Channel;
use crate::shared::clock::{Instant, now};
use crate::{Outcome, Security, pb};

/// How often a keepalive probe is sent on a silent connection, and how long its answer may take. Servers
/// of gRPC do not like to be asked more often.
const KEEPALIVE: Duration = Duration::from_secs(30);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// A wait for a lock may take hours, so its node is probed. Keepalive would find a hung one only after half a minute.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// A TLS handshake may outlast its attempt. Starting it again would only add to the load of a busy node.
const HANDSHAKE_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// Largest reply, bytes: the limit of protobuf. The nodes have lower ones.
const ANSWER_BYTES_MAX: usize = i32::MAX as usize;

#[derive(Debug)]
struct Connection {
    client: CacheServiceClient<Channel>,
    channel: Channel,
    /// Not async: held for a clone.
    lane: Mutex<Option<Arc<Lane>>>,
    /// Async: held while a stream is opened, so that one caller does it and the others wait.
    opening: tokio::sync::Mutex<()>,
    /// Permits for blocking calls, as many as the stream has for other operations.
    waiting: Semaphore,
}

/// The connections to one node.
#[derive(Debug)]
pub struct Node {
    /// `host:port`.
    pub address: String,
    endpoint: Endpoint,
    connect_timeout: Duration,
    call_mode: CallMode,
    in_flight_max: usize,
    connections: Vec<Connection>,
    /// For large requests and replies, which would use up the window and the reply budget of the others.
    large: Connection,
    turn: AtomicUsize,
    /// Not async: held for a comparison.
    breaker: Mutex<Breaker>,
    /// Permits for attempts that finish in the background; see `hedge`.
    pub heard_out: Arc<Semaphore>,
}

impl Node {
    /// Connects when it is first used, and again after each failure. Needs a runtime of tokio.
    pub fn new(address: &str, options: &Options, security: &Security) -> Result<Arc<Node>, Error> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint.map_err(|error| {
            Error::rejected("invalid_argument", format!("{address} is not an address: {error}"))
        })?;
        let endpoint =
            endpoint.http2_keep_alive_interval(KEEPALIVE).keep_alive_timeout(KEEPALIVE_TIMEOUT);
        let connect_timeout = if security.has_tls() {
            options.attempt.max(HANDSHAKE_TIMEOUT_MIN)
        } else {
            options.attempt
        };
        let connection = |channel: Channel| Connection {
            client: client_of(channel.clone()),
            channel,
            lane: Mutex::new(None),
            opening: tokio::sync::Mutex::new(()),
            waiting: Semaphore::new(options.in_flight_max),
        };
        Ok(Arc::new(Node {
            address: address.to_owned(),
            call_mode: options.call_mode,
            in_flight_max: options.in_flight_max,
            connections: (0..options.connections)
                .map(|_| connection(Channel::lazy(&endpoint, security, connect_timeout)))
                .collect(),
            large: connection(Channel::lazy(&endpoint, security, connect_timeout)),
            endpoint,
            connect_timeout,
            turn: AtomicUsize::new(0),
            breaker: Mutex::new(Breaker::new(options.breaker_failures, options.breaker_open)),
            heard_out: Arc::new(Semaphore::new(options.breaker_failures as usize)),
        }))
    }

    /// A new connection, which closes with its last call.
    pub(crate) fn connect(&self, security: &Security) -> CacheServiceClient<Channel> {
        client_of(Channel::lazy(&self.endpoint, security, self.connect_timeout))
    }

    /// Whether the node may be asked now; see [`Breaker::allows`].
    pub fn allows(&self) -> bool {
        self.breaker.lock().allows(now())
    }

    /// Whether the breaker is closed. Unlike [`Node::allows`], this spends no probe.
    pub fn in_good_standing(&self) -> bool {
        self.breaker.lock().is_closed()
    }

    /// Why TLS failed on a connection, if it did at the latest attempt.
    pub fn tls_failure(&self) -> Option<Failure> {
        let failure =
            self.connections.iter().find_map(|connection| connection.channel.last_failure())?;
        Some(Failure::tls(false, format!("{}: {failure}", self.address)))
    }

    /// Records the result of a call. True if that opened the breaker.
    fn note(&self, failure: Option<&Failure>) -> bool {
        let mut breaker = self.breaker.lock();
        match failure {
            // Not the node's doing.
            Some(failure) if failure.unasked => false,
            Some(failure) if failure.silent && failure.reason == UNREACHABLE => {
                breaker.unreachable(now())
            }
            Some(failure) if failure.silent => breaker.silent(now()),
            _ => {
                breaker.answered();
                false
            }
        }
    }

    fn connection(&self) -> &Connection {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        &self.connections[turn % self.connections.len()]
    }

    /// One attempt of an operation.
    pub(crate) async fn call(
        &self,
        ask: Ask,
        traceparent: Option<Arc<HeaderValue>>,
        is_large: bool,
        until: Instant,
    ) -> Result<Answered, Failure> {
        let connection = if is_large { &self.large } else { self.connection() };
        // Blocking requests could occupy the whole stream, so each goes as a unary call. So does a request with
        // a header of its own.
        let is_alone = ask.waits() || traceparent.is_some() || is_large;
        let result = match ask {
            Ask::One(operation) if self.call_mode == CallMode::Pipeline && !is_alone => {
                connection.pipeline(operation, until, self.in_flight_max).await
            }
            ask => connection.unary(ask, traceparent, is_large, until).await,
        };
        let opened = self.note(result.as_ref().err());
        if opened {
            tracing::debug!(address = self.address, "does not answer; left alone for a while");
        }
        result
    }

    /// The routing table as this node knows it.
    pub async fn routing(
        &self,
        known_epoch: u64,
        until: Instant,
    ) -> Result<pb::RoutingResponse, Failure> {
        let mut client = self.connection().client.clone();
        let call = client.routing(pb::RoutingRequest { known_epoch });
        let result = match tokio::time::timeout_at(until, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(Failure::of_status(&status)),
            Err(_) => Err(Failure::silent(true, "no answer in time")),
        };
        self.note(result.as_ref().err());
        result.map_err(|failure| Failure {
            message: format!("{}: {}", self.address, failure.message),
            ..failure
        })
    }
}

fn client_of(channel: Channel) -> CacheServiceClient<Channel> {
    CacheServiceClient::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX)
}

impl Connection {
    async fn unary(
        &self,
        ask: Ask,
        traceparent: Option<Arc<HeaderValue>>,
        is_large: bool,
        until: Instant,
    ) -> Result<Answered, Failure> {
        // Servers limit the calls on one connection. One more would queue unseen, and the node would seem silent.
        let _place = if ask.waits() {
            let full =
                |_| Failure::too_many("as many wait for fills and locks as may on one connection");
            Some(self.waiting.try_acquire().map_err(full)?)
        } else {
            None
        };
        let reply_max = is_large.then_some(ANSWER_BYTES_MAX);
        let client = match traceparent {
            Some(header) => {
                client_of(self.channel.with_traceparent(header).with_reply_max(reply_max))
            }
            None if is_large => client_of(self.channel.clone().with_reply_max(reply_max)),
            None => self.client.clone(),
        };
        if !matches!(&ask, Ask::One(Operation::Lock(lock)) if lock.wait.is_some()) {
            return ask::call(client, ask, until).await;
        }
        tokio::select! {
            biased;
            answer = ask::call(client, ask, until) => answer,
            () = self.silence() => Err(Failure::silent(true, "no answer to a probe during a wait")),
        }
    }

    /// Resolves once the node leaves a probe unanswered. Any answer counts, also an error.
    async fn silence(&self) {
        let mut client = self.client.clone();
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            let probe = Box::pin(client.health(pb::HealthRequest::default()));
            if tokio::time::timeout(PROBE_INTERVAL, probe).await.is_err() {
                return;
            }
        }
    }

    async fn pipeline(
        &self,
        operation: Operation,
        until: Instant,
        in_flight_max: usize,
    ) -> Result<Answered, Failure> {
        let lane = self.lane(until, in_flight_max).await?;
        let reply = lane.call(operation, until).await?;
        match reply.result {
            Some(Reply::Failure(failure)) => Err(Failure::of_failure(failure)),
            Some(answer) => Ok((Answer::One(answer), reply.routing_epoch)),
            None => Err(Failure::bad_answer("an answer without a result")),
        }
    }

    /// Returns the stream, and opens one if none is alive.
    async fn lane(&self, until: Instant, in_flight_max: usize) -> Result<Arc<Lane>, Failure> {
        let living = || self.lane.lock().clone().filter(|lane| lane.lives());
        if let Some(lane) = living() {
            return Ok(lane);
        }
        let open = async {
            let _turn = self.opening.lock().await;
            if let Some(lane) = living() {
                return Ok(lane);
            }
            let opened = Lane::open(self.client.clone(), in_flight_max).await;
            let lane = opened.map(Arc::new).map_err(|status| Failure {
                // Whatever became of the stream, no operation was on it.
                outcome: Outcome::Rejected,
                ..Failure::of_status(&status)
            })?;
            *self.lane.lock() = Some(Arc::clone(&lane));
            Ok(lane)
        };
        match tokio::time::timeout_at(until, open).await {
            Ok(result) => result,
            Err(_) => {
                let slow = Failure::silent(false, "no connection in time");
                Err(Failure { reason: "no_connection".to_owned(), ..slow })
            }
        }
    }
}
