//! Stampede protection: one caller fills a key while the others wait. See `docs/guide/caching.md`.

use std::time::Duration;

use bytes::Bytes;
use raftcache_common::slot::slot_of;

use super::strings::Written;
use super::{other_answer, reply};
use crate::answers::{Found, Value, duration};
use crate::ask::{Answer, Ask};
use crate::calls::{Client, Task};
use crate::error::{Error, Failure};
use crate::lane::ttl;
use crate::messages::{self, message, value_form};
use crate::pb;
use crate::pb::pipeline_request::Operation;
use crate::pb::pipeline_response::Result as Reply;
use crate::requests::{Ends, FillOptions, GetOrFillOptions};

/// The result of [`Client::get_or_fill`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FillAnswer {
    /// A cache hit.
    Hit(Found),
    /// A stale value; another caller fills the key.
    Stale {
        /// The stale entry.
        found: Found,
        /// How long it has been stale.
        stale_for: Duration,
    },
    /// The caller must compute the value and store it with [`Client::fill`].
    Fill {
        /// The fill token.
        token: u64,
        /// How long other callers wait. A later fill is still stored if the key has not changed.
        good_for: Duration,
        /// The entry that is still cached, if any.
        found: Option<Found>,
    },
    /// Another caller is filling the key, and the wait timed out. Try again.
    Busy,
}

impl FillAnswer {
    fn of(reply: pb::GetOrFillResponse) -> Result<FillAnswer, Failure> {
        use pb::get_or_fill_response::State;
        let state = reply.state();
        let found = Found::if_any(reply.entry)?;
        let time = |ttl: Option<pb::Ttl>| ttl.map_or(Duration::ZERO, duration);
        Ok(match (state, found) {
            (State::Hit, Some(found)) => FillAnswer::Hit(found),
            (State::Stale, Some(found)) => {
                FillAnswer::Stale { found, stale_for: time(reply.stale_for) }
            }
            (State::Fill, found) => {
                FillAnswer::Fill { token: reply.token, good_for: time(reply.token_ttl), found }
            }
            (State::Busy, _) => FillAnswer::Busy,
            (State::Hit | State::Stale, None) => {
                return Err(Failure::bad_answer("a hit without a value"));
            }
            (State::Unspecified, _) => return Err(Failure::bad_answer("an unknown state")),
        })
    }
}

fn get_or_fill(key: Bytes, options: GetOrFillOptions) -> pb::GetOrFillRequest {
    let GetOrFillOptions { wait, stale_ok, beta, token_ttl } = options;
    let wait = (!wait.is_zero()).then(|| ttl(wait));
    let key_form = Some(pb::get_or_fill_request::KeyForm::KeyBytes(key));
    pb::GetOrFillRequest { key_form, wait, stale_ok, beta, token_ttl: token_ttl.map(ttl) }
}

fn fill(key: Bytes, token: u64, value: Value, options: FillOptions) -> pb::FillRequest {
    use pb::fill_request::Expiry as Wire;
    let expiry = options.ends.map(|ends| match ends {
        Ends::After(time) => Wire::Ttl(ttl(time)),
        Ends::AtMs(at) => Wire::ExpireAtMs(at),
    });
    let value_form = value_form!(fill_request, value);
    let request = message!(FillRequest, fill_request, key, value_form: value_form, expiry: expiry);
    let (soft_ttl, cost) = (options.soft.map(ttl), Some(ttl(options.cost)));
    pb::FillRequest { token, soft_ttl, cost, ..request }
}

impl Client {
    /// Reads a key, gets its fill token, or waits for the token's holder. Changes no data. If the reply with the token
    /// is lost, nobody fills the key until the token expires; a retry waits like any other caller.
    ///
    /// # Errors
    /// Fails as [`Client::get`] does.
    pub async fn get_or_fill(
        &self,
        key: impl AsRef<[u8]>,
        options: GetOrFillOptions,
    ) -> Result<FillAnswer, Error> {
        let key = messages::key(key);
        let (slot, wait) = (slot_of(&key), options.wait);
        let ask = Ask::One(Operation::GetOrFill(get_or_fill(key, options)));
        // Routed like a write, to the leader and never hedged: two requests of one caller would wait for each other.
        // But nothing is applied.
        let task = Task { write: false, wait, ..Task::write(ask, slot) };
        let read = |answer, _: &_| match answer {
            Answer::One(Reply::GetOrFill(reply)) => FillAnswer::of(reply),
            _ => other_answer("a read that may end in a fill"),
        };
        self.run(task, read).await
    }

    /// Sets a key under the token of [`Client::get_or_fill`].
    ///
    /// # Errors
    /// Fails as [`Client::set`] does, or with `outdated_token` if the key has changed. Call [`Client::get_or_fill`] again
    /// then.
    pub async fn fill(
        &self,
        key: impl AsRef<[u8]>,
        token: u64,
        value: impl Into<Value>,
        options: FillOptions,
    ) -> Result<Written, Error> {
        let key = messages::key(key);
        let (slot, message) = (slot_of(&key), fill(key, token, value.into(), options));
        let ask = |request_id| Operation::Fill(pb::FillRequest { request_id, ..message });
        self.write(slot, ask, reply!(Set, "a fill", Written::of)).await
    }

    /// Gives a fill token back, so that a waiting caller gets the next one at once. An outdated token is no error.
    ///
    /// # Errors
    /// Fails as [`Client::get`] does.
    pub async fn release_fill(&self, key: impl AsRef<[u8]>, token: u64) -> Result<(), Error> {
        let key = messages::key(key);
        let slot = slot_of(&key);
        let key_form = Some(pb::release_fill_request::KeyForm::KeyBytes(key));
        let ask = Ask::One(Operation::ReleaseFill(pb::ReleaseFillRequest { key_form, token }));
        let read = |answer, _: &_| match answer {
            Answer::One(Reply::ReleaseFill(_)) => Ok(()),
            _ => other_answer("the release of a fill token"),
        };
        self.run(Task { write: false, ..Task::write(ask, slot) }, read).await
    }
}
