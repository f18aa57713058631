//! The pops of a Redis connection whose replies the socket has not taken yet (docs/adr/0023-blocking.md).

use std::io;

use raftcache_base::caller::delivery::Delivery;
use raftcache_core::testing::mutant::{Safeguard, is_disabled};

use crate::safeguards::FrontSafeguards as _;
use crate::socket::unsent_pops::lapse_error;

/// After so many bytes of replies, the socket's room is checked again before a pop.
const UNCHECKED_BYTES_MAX: usize = 32 * 1024;

struct UnwrittenPop {
    delivery: Delivery,
    /// Bytes of the output up to the end of its reply. `None` until the reply is put.
    bytes_left: Option<isize>,
}

/// Dropping them puts their elements back.
#[derive(Default)]
pub(super) struct UnwrittenPops {
    /// The oldest is first.
    pops: Vec<UnwrittenPop>,
    /// Bytes written since the socket's room was checked. `None` before the connection's first pop.
    unchecked_bytes: Option<usize>,
}

impl UnwrittenPops {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.pops.is_empty()
    }

    /// Whether the socket will take the replies of further pops, behind `output_bytes`.
    pub(super) fn has_room(&self, output_bytes: usize) -> bool {
        self.is_empty()
            && self.unchecked_bytes.is_none_or(|bytes| bytes + output_bytes < UNCHECKED_BYTES_MAX)
            || is_disabled(Safeguard::UnwrittenPopsBound)
    }

    /// Whether the socket's room is due for a check, which the caller then makes.
    pub(super) fn take_doubt_of_room(&mut self) -> bool {
        let due = self.unchecked_bytes.as_mut().filter(|bytes| **bytes >= UNCHECKED_BYTES_MAX);
        due.map(std::mem::take).is_some()
    }

    pub(super) fn add(&mut self, delivery: Delivery) {
        self.unchecked_bytes.get_or_insert(0);
        self.pops.push(UnwrittenPop { delivery, bytes_left: None });
    }

    /// All their replies are in the output, which has this length.
    pub(super) fn on_replies_put(&mut self, output_bytes: usize) {
        for pop in &mut self.pops {
            pop.bytes_left.get_or_insert(output_bytes.cast_signed());
        }
    }

    #[inline]
    pub(super) fn on_write(&mut self, bytes: usize) {
        let Some(unchecked_bytes) = &mut self.unchecked_bytes else { return };
        *unchecked_bytes += bytes;
        for bytes_left in self.pops.iter_mut().filter_map(|pop| pop.bytes_left.as_mut()) {
            *bytes_left -= bytes.cast_signed();
        }
    }

    /// Confirms the pops whose replies the kernel has. The last `buffered_bytes` that were written may not be there yet.
    pub(super) fn confirm_written(&mut self, buffered_bytes: usize) {
        let is_written = |pop: &&UnwrittenPop| {
            pop.bytes_left.is_some_and(|left| left + buffered_bytes.cast_signed() <= 0)
        };
        let count = self.pops.iter().take_while(is_written).count();
        self.pops.drain(..count).for_each(|pop| pop.delivery.confirm());
    }

    /// Fails if nothing more may be written.
    #[inline]
    pub(super) fn check_leases(&self) -> io::Result<()> {
        if self.pops.iter().any(|pop| pop.delivery.has_lapsed()) {
            Err(lapse_error())
        } else {
            Ok(())
        }
    }

    pub(super) fn release_memory(&mut self) {
        self.pops.shrink_to_fit();
    }
}

impl Drop for UnwrittenPops {
    /// The last pop is put back first, so that a list regains its order.
    fn drop(&mut self) {
        self.pops.reverse();
    }
}
