//! Recent wrong passwords, by client address and user.

use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::time::Duration;

use lru::LruCache;
use parking_lot::Mutex;

use crate::runtime::clock::{Instant, now};

const TRACKED_MAX: NonZeroUsize = NonZeroUsize::new(4_096).expect("not zero");
/// More failures than this look like guessing.
const TOLERATED: u32 = 10;
const FORGOTTEN_AFTER: Duration = Duration::from_secs(10);

type Guesser = (Option<IpAddr>, String);

/// The count and the time of the last failure. parking_lot: never held across an await.
#[derive(Debug)]
pub(super) struct Failures(Mutex<LruCache<Guesser, (u32, Instant)>>);

impl Failures {
    pub(super) fn new() -> Self {
        Failures(Mutex::new(LruCache::sparse(TRACKED_MAX)))
    }

    pub(super) fn add(&self, address: Option<IpAddr>, user: &str) {
        let (mut failures, guesser) = (self.0.lock(), (address, user.to_owned()));
        let count = recent(failures.peek(&guesser)).saturating_add(1);
        failures.put(guesser, (count, now()));
    }

    pub(super) fn is_guessing(&self, address: Option<IpAddr>, user: &str) -> bool {
        recent(self.0.lock().peek(&(address, user.to_owned()))) >= TOLERATED
    }
}

fn recent(failures: Option<&(u32, Instant)>) -> u32 {
    failures.filter(|(_, last)| now() < *last + FORGOTTEN_AFTER).map_or(0, |(count, _)| *count)
}
