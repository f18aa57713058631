//! The pops of a Redis connection whose replies the socket has not taken yet (docs/adr/0068-unconfirmed-pops.md).

use std::io;

use raftcache_base::caller::delivery::Delivery;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};

use crate::safeguards::FrontSafeguards as _;
use crate::socket::unsent_pops::lapse_error;

/// Requests with unwritten pops from which on a connection starts no further one.
const REQUESTS_MAX: usize = 16;

struct UnwrittenPop {
    delivery: Delivery,
    /// Bytes of the output up to the end of its reply. `None` until the reply is put.
    bytes_left: Option<isize>,
}

/// The oldest is first. Dropping them puts their elements back.
#[derive(Default)]
pub(super) struct UnwrittenPops(Vec<UnwrittenPop>);

impl UnwrittenPops {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn are_many(&self) -> bool {
        self.0.len() >= REQUESTS_MAX && !is_disabled(Safeguard::UnwrittenPopsBound)
    }

    pub(super) fn add(&mut self, delivery: Delivery) {
        self.0.push(UnwrittenPop { delivery, bytes_left: None });
    }

    /// All their replies are in the output, which has this length.
    pub(super) fn on_replies_put(&mut self, output_bytes: usize) {
        for pop in &mut self.0 {
            pop.bytes_left.get_or_insert(output_bytes.cast_signed());
        }
    }

    #[inline]
    pub(super) fn on_write(&mut self, bytes: usize) {
        for bytes_left in self.0.iter_mut().filter_map(|pop| pop.bytes_left.as_mut()) {
            *bytes_left -= bytes.cast_signed();
        }
    }

    /// Confirms the pops whose replies the kernel has. The last `buffered_bytes` that were written may not be there yet.
    pub(super) fn confirm_written(&mut self, buffered_bytes: usize) {
        let is_written = |pop: &&UnwrittenPop| {
            pop.bytes_left.is_some_and(|left| left + buffered_bytes.cast_signed() <= 0)
        };
        let count = self.0.iter().take_while(is_written).count();
        self.0.drain(..count).for_each(|pop| pop.delivery.confirm());
    }

    /// Fails if nothing more may be written.
    #[inline]
    pub(super) fn check_leases(&self) -> io::Result<()> {
        if self.0.iter().any(|pop| pop.delivery.has_lapsed()) { Err(lapse_error()) } else { Ok(()) }
    }

    pub(super) fn release_memory(&mut self) {
        self.0.shrink_to_fit();
    }
}

impl Drop for UnwrittenPops {
    /// The last pop is put back first, so that a list regains its order.
    fn drop(&mut self) {
        self.0.reverse();
    }
}
