//! `listen.sentinel`, where the node acts as a Redis Sentinel and as nothing else.
//!
//! The port is often open to clients without a password. So it has its own loop, which reaches neither the pipeline nor
//! the application's channels. `commands.rs` runs a command, `subcommands.rs` answers `SENTINEL`, `info.rs` answers
//! `INFO`, and `channels.rs` matches the events of [`super::sentinel`] to subscriptions.
//!
//! After the loss of a quorum, no reply suits all libraries. Predis and Lettuce fail at a null reply, and redis-rb 4 at
//! an error. So the port closes its connections.

mod channels;
mod commands;
mod info;
mod subcommands;

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;

use raftcache_base::runtime::clock::now;
use raftcache_core::codec::resp::parse::{Parsed, Parser, ParserLimits};
use raftcache_core::types::RespValue;
use raftcache_core::types::limits::UNAUTHENTICATED_BYTES_MAX;

use self::commands::SentinelSession;
use super::connection::RespConnection;
use super::connection::wire::{Event, Wire};
use super::sentinel::SentinelEvent;
use crate::socket::activity::Activity;

const COMMAND_LIMITS: ParserLimits = ParserLimits {
    arguments_max: 256,
    bulk_max: UNAUTHENTICATED_BYTES_MAX,
    request_max: UNAUTHENTICATED_BYTES_MAX,
    inline_max: UNAUTHENTICATED_BYTES_MAX,
};

struct SentinelConnection {
    wire: Wire,
    activity: Arc<Activity>,
    client: SentinelSession,
}

/// Serves a client until it leaves, the node loses its quorum, or the front end closes.
pub(super) async fn serve(connection: RespConnection) {
    let (resp, session, wire, activity) = connection.into_parts();
    let closing = session.registration.client.closing.clone();
    // A client that comes later may still ask what is wrong.
    let cut_off = resp.sentinel.port.cut_off.lock().clone();
    let is_late = cut_off.is_cancelled();
    let mut connection =
        SentinelConnection { wire, activity, client: SentinelSession::new(resp, session) };
    tokio::select! {
        biased;
        () = closing.cancelled() => {}
        () = cut_off.cancelled(), if !is_late => {}
        ended = connection.work() => {
            if let Err(error) = ended {
                tracing::debug!(%error, "Sentinel connection ended");
            }
        }
    }
}

impl SentinelConnection {
    async fn work(&mut self) -> io::Result<()> {
        let mut parser = Parser::new(COMMAND_LIMITS);
        while !self.client.session.close_after_reply {
            match parser.next(&mut self.wire.input.bytes) {
                Ok(Some(request)) => self.answer(request).await?,
                Ok(None) => {
                    let is_between = parser.is_between_requests() && self.wire.input.is_empty();
                    self.activity.set_partial_request(!is_between);
                    self.wait().await?;
                }
                Err(broken) => {
                    self.send(vec![RespValue::error(broken.reply())]).await?;
                    break;
                }
            }
        }
        self.wire.close().await
    }

    async fn answer(&mut self, request: Parsed) -> io::Result<()> {
        self.activity.set_partial_request(false);
        self.activity.request_began();
        self.client.session.registration.received(1, now());
        let replies = match request {
            Parsed::Arguments(args) => self.client.run(&args).await,
            Parsed::Refused(_) => {
                Err(RespValue::error("ERR the command is too large for a Sentinel"))
            }
        };
        self.activity.set_subscribed(self.client.channels.count() > 0);
        self.activity.request_ended();
        self.send(replies.unwrap_or_else(|error| vec![error])).await
    }

    /// Waits for input, or sends the next events.
    async fn wait(&mut self) -> io::Result<()> {
        let change = tokio::select! {
            biased;
            change = self.client.channels.next() => change.map_err(io::Error::other)?,
            event = self.wire.next(0) => {
                self.client.session.close_after_reply = event? == Event::End;
                return Ok(());
            }
        };
        if self.client.check_address().is_err() {
            self.client.session.close_after_reply = true;
            return Ok(());
        }
        self.push(&change.events).await?;
        for name in self.client.master_names.all() {
            self.push(&change.further_events(&name)).await?;
        }
        Ok(())
    }

    async fn push(&mut self, events: &[SentinelEvent]) -> io::Result<()> {
        for event in events {
            let pushes = self.client.channels.pushes(event);
            if !pushes.is_empty() {
                self.send(pushes).await?;
            }
        }
        Ok(())
    }

    async fn send(&mut self, values: Vec<RespValue>) -> io::Result<()> {
        for value in values {
            self.wire.output.put(value, self.client.session.protocol);
        }
        poll_fn(|cx| Poll::Ready(self.wire.write_now(cx))).await?;
        let is_large = self.wire.output.len() > UNAUTHENTICATED_BYTES_MAX;
        let permits = &self.client.resp.sentinel.port.large_replies;
        let _permit = permits.try_acquire_many(is_large.into()).map_err(io::Error::other)?;
        self.wire.drain().await
    }
}
