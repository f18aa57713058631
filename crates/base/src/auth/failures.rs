//! Recent wrong passwords, by client address and user.

use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::time::Duration;

use lru::LruCache;
use parking_lot::Mutex;

use super::password::PasswordDigest;
use crate::runtime::clock::{Instant, now};

const TRACKED_MAX: NonZeroUsize = NonZeroUsize::new(4_096).expect("not zero");
/// This many distinct passwords look like guessing.
const TOLERATED: usize = 10;
const FORGOTTEN_AFTER: Duration = Duration::from_secs(10);

type Guesser = (Option<IpAddr>, String);

/// The latest distinct passwords, and when the last was added. parking_lot: never held across an await.
#[derive(Debug)]
pub(super) struct Failures(Mutex<LruCache<Guesser, (Vec<PasswordDigest>, Instant)>>);

impl Failures {
    pub(super) fn new() -> Self {
        Failures(Mutex::new(LruCache::sparse(TRACKED_MAX)))
    }

    /// A repeated password is no new guess. It neither counts nor keeps earlier guesses from being forgotten.
    pub(super) fn add(&self, address: Option<IpAddr>, user: &str, password: PasswordDigest) {
        let (mut failures, guesser) = (self.0.lock(), (address, user.to_owned()));
        let earlier = recent(failures.peek(&guesser));
        if !earlier.contains(&password) {
            let latest = [password].into_iter().chain(earlier.iter().copied());
            let latest = latest.take(TOLERATED).collect();
            failures.put(guesser, (latest, now()));
        }
    }

    pub(super) fn is_guessing(&self, address: Option<IpAddr>, user: &str) -> bool {
        recent(self.0.lock().peek(&(address, user.to_owned()))).len() >= TOLERATED
    }
}

fn recent(failures: Option<&(Vec<PasswordDigest>, Instant)>) -> &[PasswordDigest] {
    match failures {
        Some((passwords, last)) if now() < *last + FORGOTTEN_AFTER => passwords,
        _ => &[],
    }
}
