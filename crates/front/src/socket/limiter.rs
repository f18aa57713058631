//! Limits the connections of a front end, in total and per address (INV-8). An idle connection may be closed to
//! admit a new one.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};

use super::activity::Activity;
use crate::front_limits::ClientLimits;

/// A connection must be idle this long before it is closed for a new one. Otherwise clients over the limit would
/// close each other's connections in turn.
const QUIET_MIN: Duration = Duration::from_secs(10);
/// Least time between two scans of all connections, however many new ones arrive.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The open connections of one front end.
#[derive(Debug, Default)]
pub(super) struct ConnectionLimiter {
    /// parking_lot: never held across an await.
    taken: Mutex<OpenConnections>,
}

#[derive(Debug, Default)]
struct OpenConnections {
    next_id: u64,
    connections: HashMap<u64, (IpAddr, Arc<Activity>)>,
    /// Invariant: counts `connections`, and has no zero in it.
    by_address: HashMap<IpAddr, usize>,
    /// Connections that were quiet at the last scan. The last one is closed first.
    quiet: Vec<(IpAddr, u64)>,
    scanned: Option<Instant>,
}

/// The limit that a new connection hit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Full {
    FrontEnd,
    Address,
}

/// Admits one connection, until dropped.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    id: u64,
}

impl ConnectionLimiter {
    pub(super) fn take(
        self: &Arc<Self>,
        address: IpAddr,
        activity: &Arc<Activity>,
        limits: &ClientLimits,
    ) -> Result<ConnectionPermit, Full> {
        let mut taken = self.taken.lock();
        let of_address = taken.by_address.get(&address).copied().unwrap_or(0);
        // First, because closing a connection of another address does not help against this limit.
        if of_address >= limits.connections_per_address_max
            && limits.connections_per_address_max < limits.connections_max
        {
            return Err(Full::Address);
        }
        if taken.connections.len() >= limits.connections_max {
            return Err(Full::FrontEnd);
        }
        let id = taken.next_id;
        taken.next_id += 1;
        taken.connections.insert(id, (address, Arc::clone(activity)));
        taken.by_address.insert(address, of_address + 1);
        Ok(ConnectionPermit { limiter: Arc::clone(self), id })
    }

    /// Closes one quiet connection, of `address` if one is given, and frees its place at once. Connections that
    /// never sent a request go first, then those that were quiet for longest. False if none is quiet enough.
    pub(super) fn reclaim(&self, address: Option<IpAddr>) -> bool {
        let mut taken = self.taken.lock();
        taken.scan();
        let fits = |(from, _): &(IpAddr, u64)| address.is_none_or(|address| address == *from);
        while let Some(at) = taken.quiet.iter().rposition(fits) {
            let (_, id) = taken.quiet.remove(at);
            // It may have left or spoken since the scan.
            if let Some((_, activity)) = taken.connections.get(&id)
                && activity.quiet_for() >= QUIET_MIN
            {
                activity.reclaim();
                taken.release(id);
                return true;
            }
        }
        false
    }
}

impl OpenConnections {
    fn scan(&mut self) {
        if self.scanned.is_some_and(|scanned| now() - scanned < SCAN_INTERVAL) {
            return;
        }
        self.scanned = Some(now());
        let ranked = self.connections.iter().filter_map(|(id, (address, activity))| {
            let quiet = activity.quiet_for();
            (quiet >= QUIET_MIN).then(|| (!activity.has_greeted(), quiet, *address, *id))
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_unstable();
        self.quiet = ranked.into_iter().map(|(_, _, address, id)| (address, id)).collect();
    }

    /// Does nothing for a connection whose place was reclaimed.
    fn release(&mut self, id: u64) {
        let Some((address, _)) = self.connections.remove(&id) else { return };
        let of_address = self.by_address.get_mut(&address).expect("every connection is counted");
        *of_address -= 1;
        if *of_address == 0 {
            self.by_address.remove(&address);
        }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limiter.taken.lock().release(self.id);
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::metrics::Metrics;
    use raftcache_base::reply_budget::NodeReplyBudget;

    use super::*;
    use crate::socket::activity::ConnTimeouts;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    fn activity() -> Arc<Activity> {
        let replies = NodeReplyBudget::new(usize::MAX, usize::MAX, &Metrics::new());
        let timeouts = ConnTimeouts::keeping_quiet(&ClientLimits::default());
        Arc::new(Activity::new(timeouts, 1, replies.share()))
    }

    #[test]
    fn places_are_counted_in_all_and_by_address() {
        let limits = ClientLimits {
            connections_max: 3,
            connections_per_address_max: 2,
            ..ClientLimits::default()
        };
        let limiter = Arc::new(ConnectionLimiter::default());
        let take = |last| limiter.take(address(last), &activity(), &limits);
        let (first, _second) = (take(1).unwrap(), take(1).unwrap());
        assert_eq!(take(1).unwrap_err(), Full::Address);
        let third = take(2).unwrap();
        assert_eq!(take(3).unwrap_err(), Full::FrontEnd);
        assert_eq!(take(1).unwrap_err(), Full::Address, "a place of another address is no help");
        drop(first);
        drop(third);
        let _fourth = take(1).unwrap();
        let taken = limiter.taken.lock();
        let counts = (taken.connections.len(), taken.by_address.len());
        assert_eq!(counts, (2, 1), "who left leaves no trace");
    }

    #[tokio::test(start_paused = true)]
    async fn only_quiet_connections_are_reclaimed_and_unused_ones_first() {
        let (limiter, limits) = (Arc::new(ConnectionLimiter::default()), ClientLimits::default());
        let all = [(); 6].map(|()| activity());
        let [oldest, older, unused, busy, half, elsewhere] = &all;
        let from = |one: &Arc<Activity>| address(if Arc::ptr_eq(one, elsewhere) { 2 } else { 1 });
        let held = all.each_ref().map(|one| limiter.take(from(one), one, &limits).unwrap());
        let request = |one: &Activity| {
            one.request_began();
            one.request_ended();
        };
        busy.request_began();
        half.set_partial_request(true);
        for one in [oldest, older, elsewhere] {
            tokio::time::sleep(Duration::from_secs(1)).await;
            request(one);
        }
        assert!(!limiter.reclaim(None), "none was quiet for long enough");
        tokio::time::sleep(QUIET_MIN).await;
        let reclaimed = || all.each_ref().map(|one| one.is_reclaimed());
        assert!(limiter.reclaim(Some(address(2))) && !limiter.reclaim(Some(address(2))));
        assert_eq!(reclaimed(), [false, false, false, false, false, true]);
        assert!(limiter.reclaim(None) && unused.is_reclaimed() && !oldest.is_reclaimed());
        assert!(limiter.reclaim(None) && oldest.is_reclaimed());
        request(older);
        assert!(!limiter.reclaim(None), "it has spoken since the scan");
        assert_eq!(reclaimed(), [true, false, true, false, false, true]);
        assert_eq!(limiter.taken.lock().connections.len(), 3);
        drop(held);
        assert!(limiter.taken.lock().by_address.is_empty());
    }
}
