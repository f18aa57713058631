//! The leader's table of fill tokens and of the callers that wait for a fill.
//!
//! The leases of memcache (Nishtala et al., "Scaling Memcache at Facebook", NSDI 2013, 3.2.1), with one difference: a
//! token is checked once more when its fill is applied (docs/adr/0026). Nothing here is replicated.
//!
//! A token keeps other callers waiting until it expires or its term ends. It is overdue then, and still valid.
//!
//! The machine reports changed keys during apply (`Watcher`). A change revokes the key's tokens and wakes its waiters.
//! Callers register while they hold the machine's read lock, so they miss no change after their read.

mod overdue;
mod token;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raftcache_base::byte_budget::{ByteBudget, ReservedBytes};
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::runtime::watch;
use raftcache_core::section;
use raftcache_core::shard::watcher::Watcher;
use raftcache_core::text::units::{size, time};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Error, Resource, SlotSet, Version};

use self::overdue::OverdueTokens;
use self::token::{issued_at, token_of};
use crate::local_shares::LocalShares;

/// The memory of a key's state and token, without the key.
const KEY_STATE_BYTES: usize = 512;
/// A group issues so many tokens whatever the node's other groups hold.
const TOKENS_ASSURED: usize = 256;
/// A group remembers one overdue token for so many of `FillLimits::tokens_max`.
const OVERDUE_SHARE: usize = 4;

section! {
    /// Limits on the fill tokens and waiters of one group (INV-8): section `raft.fills`.
    #[derive(Copy)]
    pub struct FillLimits {
        /// How long other callers wait for the holder of a fill token, unless its request has a `token_ttl`. A later fill is
        /// still stored.
        #[serde(with = "time")]
        token_ttl: Duration = time::secs(10), time::ms(10)..=time::secs(600);
        /// Tokens within their `token_ttl`. The leader also remembers a quarter as many older ones.
        tokens_max: usize = 64 * 1024, 1..=1 << 20;
        /// Total size of the keys that have a token or a waiting caller. At the limit, the shard issues no tokens.
        #[serde(with = "size")]
        keys_size_max: usize = 16 << 20, 1..=1 << 30;
        /// Callers that wait for one key. At most `raft.fills.waiters_max`.
        waiters_per_key_max: usize = 4 * 1024, 0..=1 << 20;
        /// Callers that wait for any key.
        waiters_max: usize = 16 * 1024, 0..=1 << 20;
    }
}

/// The tokens and waiters of one group. Handed to the machine as its watcher.
#[derive(Debug)]
pub struct FillTokens {
    limits: FillLimits,
    pub(crate) shares: LocalShares,
    /// The memory of the keys of all groups of the node.
    budget: ByteBudget,
    /// `TokenTable::len`: while it is 0, a change costs one load.
    key_count: AtomicUsize,
    // parking_lot: a look-up in a map, taken under the machine's lock, never across an await.
    state: Mutex<TokenTable>,
}

#[derive(Debug)]
struct TokenTable {
    term: u64,
    issued: u64,
    /// By key hash, which is how the machine reports changes. Ordered, so that a seed fixes the order of wake-ups.
    keys: BTreeMap<u32, Vec<KeyState>>,
    /// The tokens by expiry, with the hash of their key.
    expirations: BTreeMap<(Instant, u64), u32>,
    overdue: OverdueTokens,
    waiting: usize,
    /// Bytes of all keys in `keys`.
    key_bytes: usize,
}

/// A key that has a token or waiters.
#[derive(Debug)]
struct KeyState {
    key: Bytes,
    /// The token and its expiry. Invariant: it is in `TokenTable::expirations` as well.
    token: Option<(u64, Instant)>,
    waiting: usize,
    /// Counts the changes of the key.
    changes: watch::Sender<u64>,
    _reserved: ReservedBytes,
}

/// The result of asking for a key's token after a miss or a stale hit.
#[derive(Debug)]
pub enum Acquired {
    /// The caller holds the token and fills the key.
    Token(u64),
    /// Another caller holds the token, which expires at this time.
    Taken(Instant),
}

/// What the leader knows about the token of a fill.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TokenState {
    /// It has not expired, and its key is unchanged.
    Current,
    /// It has expired, and its key is unchanged.
    Overdue,
    /// Another leader or shard has issued it at this version, or it is forgotten or revoked. Apply detects the changes since then.
    IssuedAt(Version),
    Invalid,
}

impl KeyState {
    fn has_token(&self, token: u64) -> bool {
        self.token.is_some_and(|(issued, _)| issued == token)
    }
}

/// A registration to wait for a key; cancelled when dropped.
#[derive(Debug)]
pub struct FillWaiter {
    fill_tokens: Arc<FillTokens>,
    hash: u32,
    key: Bytes,
    changes: watch::Receiver<u64>,
}

impl FillWaiter {
    /// Returns when the key has changed since the registration, or its token has ended.
    pub async fn changed(&mut self) {
        // The sender lives as long as somebody waits; without it, look again.
        drop(self.changes.changed().await);
    }
}

impl Drop for FillWaiter {
    fn drop(&mut self) {
        let state = &mut *self.fill_tokens.state.lock();
        state.waiting -= 1;
        if let Some(entry) = state.find(self.hash, &self.key) {
            entry.waiting -= 1;
        }
        state.remove_idle(self.hash);
        self.fill_tokens.key_count.store(state.len(), Ordering::Release);
    }
}

/// Forgets keys that nobody fills or waits for, and their bytes.
fn forget_idle(same_hash: &mut Vec<KeyState>, key_bytes: &mut usize) {
    same_hash.retain(|entry| {
        let kept = entry.token.is_some() || entry.waiting > 0;
        *key_bytes -= if kept { 0 } else { entry.key.len() };
        kept
    });
}

impl TokenTable {
    fn len(&self) -> usize {
        self.keys.len() + self.overdue.len()
    }

    fn find(&mut self, hash: u32, key: &[u8]) -> Option<&mut KeyState> {
        self.keys.get_mut(&hash)?.iter_mut().find(|entry| entry.key == key)
    }

    fn find_or_add(&mut self, hash: u32, key: &Bytes, budget: &ByteBudget) -> &mut KeyState {
        let same_hash = self.keys.entry(hash).or_default();
        let at = same_hash.iter().position(|entry| entry.key == key);
        let at = at.unwrap_or_else(|| {
            // A copy of its own: the caller's may be a slice of a whole message.
            let key = Bytes::copy_from_slice(key);
            self.key_bytes += key.len();
            let mut reserved = budget.reservation();
            reserved.grow(KEY_STATE_BYTES + key.len());
            same_hash.push(KeyState {
                key,
                token: None,
                waiting: 0,
                changes: watch::Sender::new(0),
                _reserved: reserved,
            });
            same_hash.len() - 1
        });
        &mut same_hash[at]
    }

    /// Forgets keys of a hash that nobody fills or waits for.
    fn remove_idle(&mut self, hash: u32) {
        if let Some(same_hash) = self.keys.get_mut(&hash) {
            forget_idle(same_hash, &mut self.key_bytes);
            if same_hash.is_empty() {
                self.keys.remove(&hash);
            }
        }
    }

    /// Makes the tokens overdue that have expired, or all if a new term has begun.
    fn expire(&mut self, term: u64, at: Instant, overdue_max: usize) {
        let is_new_term = std::mem::replace(&mut self.term, term) != term;
        while let Some((&(expires_at, token), &hash)) = self.expirations.first_key_value() {
            if expires_at > at && !is_new_term {
                break;
            }
            self.expirations.pop_first();
            let same_hash = self.keys.get_mut(&hash).into_iter().flatten();
            for entry in same_hash.filter(|entry| entry.token == Some((token, expires_at))) {
                entry.token = None;
                entry.changes.send_modify(|changes| *changes += 1);
                self.overdue.insert((hash, slot_of(&entry.key)), token, overdue_max);
            }
            self.remove_idle(hash);
        }
    }

    /// Revokes the tokens of this hash that `is_revoked` selects, except overdue ones, and wakes their waiters.
    fn revoke(&mut self, hash: u32, is_revoked: impl Fn(&KeyState) -> bool) {
        let Some(same_hash) = self.keys.get_mut(&hash) else { return };
        for entry in same_hash.iter_mut().filter(|entry| is_revoked(entry)) {
            if let Some((token, expires_at)) = entry.token.take() {
                self.expirations.remove(&(expires_at, token));
            }
            entry.changes.send_modify(|changes| *changes += 1);
        }
        self.remove_idle(hash);
    }

    /// Revokes every token and wakes all waiters.
    fn clear(&mut self) {
        self.expirations.clear();
        self.overdue.clear();
        for entry in self.keys.values_mut().flatten() {
            entry.token = None;
            entry.changes.send_modify(|changes| *changes += 1);
        }
        self.keys.retain(|_, same_hash| {
            forget_idle(same_hash, &mut self.key_bytes);
            !same_hash.is_empty()
        });
    }
}

impl FillTokens {
    /// Creates the table of a group. The groups of a node take their memory from its pool.
    pub fn on_node(limits: FillLimits, metrics: &Metrics) -> Arc<Self> {
        FillTokens::new(limits, metrics.budgets.named("fills", usize::MAX))
    }

    fn new(limits: FillLimits, budget: ByteBudget) -> Arc<Self> {
        let table = TokenTable {
            term: 0,
            issued: 0,
            keys: BTreeMap::new(),
            expirations: BTreeMap::new(),
            overdue: OverdueTokens::new(budget.reservation()),
            waiting: 0,
            key_bytes: 0,
        };
        Arc::new(FillTokens {
            limits,
            shares: LocalShares::default(),
            budget,
            key_count: AtomicUsize::new(0),
            state: Mutex::new(table),
        })
    }

    fn overdue_max(&self) -> usize {
        self.shares.scale(self.limits.tokens_max).div_ceil(OVERDUE_SHARE)
    }

    /// Asks for the key's one token in a term, for `ttl`. Every later change of the key has a version above `version`.
    ///
    /// # Errors
    /// `ResourceExhausted` if too many tokens are outstanding.
    pub fn acquire(
        &self,
        (hash, key): (u32, &Bytes),
        term: u64,
        version: Version,
        ttl: Duration,
    ) -> Result<Acquired, Error> {
        let at = now();
        let state = &mut *self.state.lock();
        state.expire(term, at, self.overdue_max());
        if let Some((_, expires_at)) = state.find(hash, key).and_then(|entry| entry.token) {
            return Ok(Acquired::Taken(expires_at));
        }
        let tokens_max = self.shares.scale(self.limits.tokens_max);
        if state.expirations.len() >= tokens_max {
            return Err(Error::exhausted(Resource::FillTokens, tokens_max));
        }
        let keys_size_max = self.shares.scale(self.limits.keys_size_max);
        if state.key_bytes >= keys_size_max {
            return Err(Error::exhausted(Resource::FillKeyBytes, keys_size_max));
        }
        if state.expirations.len() >= TOKENS_ASSURED && !self.budget.allows(self.budget.used()) {
            return Err(Error::exhausted(Resource::FillKeyBytes, self.budget.limit()));
        }
        state.issued += 1;
        let (token, expires_at) = (token_of(hash, version, state.issued), at + ttl);
        state.find_or_add(hash, key, &self.budget).token = Some((token, expires_at));
        state.expirations.insert((expires_at, token), hash);
        self.key_count.store(state.len(), Ordering::Release);
        Ok(Acquired::Token(token))
    }

    /// Registers a waiter for a key.
    ///
    /// # Errors
    /// `ResourceExhausted` if too many wait.
    pub fn wait(self: &Arc<Self>, hash: u32, key: &Bytes) -> Result<FillWaiter, Error> {
        let state = &mut *self.state.lock();
        let waiters_max = self.shares.scale(self.limits.waiters_max);
        if state.waiting >= waiters_max {
            return Err(Error::exhausted(Resource::FillWaiters, waiters_max));
        }
        let entry = state.find_or_add(hash, key, &self.budget);
        if entry.waiting >= self.limits.waiters_per_key_max {
            return Err(Error::exhausted(
                Resource::KeyFillWaiters,
                self.limits.waiters_per_key_max,
            ));
        }
        entry.waiting += 1;
        let (key, changes) = (entry.key.clone(), entry.changes.subscribe());
        state.waiting += 1;
        self.key_count.store(state.len(), Ordering::Release);
        Ok(FillWaiter { fill_tokens: Arc::clone(self), hash, key, changes })
    }

    /// Looks up the token of a fill, in a shard at `version`.
    pub fn state_of(
        &self,
        (hash, key): (u32, &[u8]),
        term: u64,
        version: Version,
        token: u64,
    ) -> TokenState {
        let state = &mut *self.state.lock();
        state.expire(term, now(), self.overdue_max());
        if state.find(hash, key).is_some_and(|entry| entry.has_token(token)) {
            TokenState::Current
        } else if state.overdue.contains(hash, token) {
            TokenState::Overdue
        } else {
            issued_at(token, hash, version).map_or(TokenState::Invalid, TokenState::IssuedAt)
        }
    }

    /// Takes a token back. If other callers wait for its holder, one of them gets the next token.
    pub fn release(&self, (hash, key): (u32, &[u8]), token: u64) {
        let state = &mut *self.state.lock();
        state.overdue.remove(hash, token);
        state.revoke(hash, |entry| entry.key == key && entry.has_token(token));
        self.key_count.store(state.len(), Ordering::Release);
    }

    /// Callers that wait.
    pub fn waiting(&self) -> usize {
        self.state.lock().waiting
    }
}

impl Watcher for FillTokens {
    fn changed(&self, hash: u32) {
        if self.key_count.load(Ordering::Acquire) == 0 {
            return;
        }
        let state = &mut *self.state.lock();
        state.overdue.remove_hash(hash);
        state.revoke(hash, |_| true);
        self.key_count.store(state.len(), Ordering::Release);
    }

    /// The holder of a token replaces the old value anyway.
    fn dropped(&self, _hash: u32) {}

    fn all_changed(&self) {
        let state = &mut *self.state.lock();
        state.clear();
        self.key_count.store(state.len(), Ordering::Release);
    }

    fn left(&self, slots: &SlotSet) {
        let hashes: Vec<u32> = {
            let state = self.state.lock();
            let leaves =
                |all: &Vec<KeyState>| all.iter().any(|at| slots.contains(slot_of(&at.key)));
            let current = state.keys.iter().filter(|(_, all)| leaves(all)).map(|(hash, _)| *hash);
            current.chain(state.overdue.hashes_in(slots)).collect()
        };
        hashes.into_iter().for_each(|hash| self.changed(hash));
    }
}

#[cfg(test)]
mod tests;
