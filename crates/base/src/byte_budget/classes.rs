//! Divides a budget that clients fill, so that slow clients leave room for others (docs/adr/0022-clients-wait.md).
//!
//! A node cannot know how slow a client is before it has given it memory. But slow clients come in crowds that ask for the
//! same. So each holder belongs to a *class*, usually that of its size. A class may take three quarters of what the other
//! classes leave, and has its own queue. These are the dynamic thresholds of a switch (Choudhury and Hahne, 1998).

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::Mutex;

use super::{ByteBudget, ReservedBytes};

/// The largest size of the first class. Each further class doubles it.
const FIRST_BYTES: usize = 128 << 10;
const SIZES: u8 = 12;
/// Each class owns one part in this many of the limit. The classes divide the rest.
const OWNED_DIVISOR: usize = 256;

/// The holders that share a part of a budget, and a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BudgetClass(u8);

#[derive(Debug, Default)]
pub(super) struct ClassAccount {
    used: AtomicUsize,
    /// tokio: fair, and held by the first waiter while it waits.
    queue: Mutex<()>,
}

/// Bytes that count against a budget and one of its classes, and are released on drop.
#[derive(Debug)]
#[must_use]
pub struct ClassBytes {
    reserved: ReservedBytes,
    class: BudgetClass,
}

impl BudgetClass {
    /// Large requests and replies of clients that have been slow. They leave the class of their size to new clients.
    pub const SLOW_CLIENTS: BudgetClass = BudgetClass(SIZES);
    /// The replies of a pipeline beyond the next one. Without room, the pipeline goes on one reply at a time.
    pub const READ_AHEAD: BudgetClass = BudgetClass(SIZES + 1);
    /// The node's own work, which waits for no client.
    pub const NODE: BudgetClass = BudgetClass(SIZES + 2);
    /// Replies that have no room in the class of their size, to clients that have been reading quickly.
    pub const QUICK_READERS: BudgetClass = BudgetClass(SIZES + 3);
    pub const COUNT: usize = SIZES as usize + 4;

    pub fn of_size(bytes: usize) -> Self {
        let doublings = usize::BITS - (bytes.saturating_sub(1) / FIRST_BYTES).leading_zeros();
        BudgetClass((doublings as u8).min(SIZES - 1))
    }

    /// Below `COUNT`.
    pub fn index(self) -> usize {
        usize::from(self.0)
    }
}

impl ByteBudget {
    fn class(&self, class: BudgetClass) -> &ClassAccount {
        &self.0.classes.get_or_init(Box::default)[class.index()]
    }

    pub(crate) fn class_used(&self, class: BudgetClass) -> usize {
        self.class(class).used.load(Relaxed)
    }

    /// Assigns `bytes` of those that the budget counts to a class, in place of `before`.
    pub(crate) fn assign(&self, class: BudgetClass, before: usize, bytes: usize) {
        self.class(class).used.fetch_add(bytes.wrapping_sub(before), Relaxed);
    }

    /// The waiters of a class take this lock, and so wait in order of arrival.
    pub(crate) fn queue(&self, class: BudgetClass) -> &Mutex<()> {
        &self.class(class).queue
    }

    pub(crate) fn has_waiters(&self, class: BudgetClass) -> bool {
        self.queue(class).try_lock().is_err()
    }

    /// Whether a holder may have `bytes`, while the others of its class hold `of_class`, and all others `of_all`.
    pub(crate) fn has_room(&self, bytes: usize, of_class: usize, of_all: usize) -> bool {
        let total = of_all.saturating_add(bytes);
        if self.allows(total.saturating_mul(2)) {
            return true;
        }
        let limit = self.limit();
        let left = divided_bytes(limit).saturating_sub(of_all.saturating_sub(of_class));
        // Only a single huge holder, or a pool that has shrunk, takes a budget this far.
        let is_overrun = total / 3 > limit / 2;
        let owned = if is_overrun { 0 } else { limit / OWNED_DIVISOR };
        of_class == 0 && total <= limit || of_class.saturating_add(bytes) <= owned.max(left / 4 * 3)
    }

    /// Whether a holder without room may exceed the limit instead. It must be the only one of its class. Crowds do not
    /// prevent it, but another such holder does.
    pub(crate) fn may_exceed(&self, of_class: usize, of_all: usize) -> bool {
        of_class == 0 && of_all <= divided_bytes(self.limit())
    }
}

/// The part of a limit that no class owns.
fn divided_bytes(limit: usize) -> usize {
    limit - limit / OWNED_DIVISOR * BudgetClass::COUNT
}

impl ClassBytes {
    /// Creates an empty reservation.
    pub fn new(budget: &ByteBudget, class: BudgetClass) -> Self {
        ClassBytes { reserved: budget.reservation(), class }
    }

    pub fn bytes(&self) -> usize {
        self.reserved.bytes()
    }

    pub(crate) fn class(&self) -> BudgetClass {
        self.class
    }

    /// What the others hold: of the class, and of the whole budget.
    pub(crate) fn others(&self) -> (usize, usize) {
        let budget = self.reserved.budget();
        let without_own = |used: usize| used.saturating_sub(self.bytes());
        (without_own(budget.class_used(self.class)), without_own(budget.used()))
    }

    /// Reserves `more` bytes if the class has room.
    #[must_use]
    pub fn try_grow(&mut self, more: usize) -> bool {
        // Counted first, so that two holders cannot both take the last room.
        let before = self.bytes();
        self.resize(before + more);
        let (of_class, of_all) = self.others();
        let fits = self.reserved.budget().has_room(self.bytes(), of_class, of_all);
        if !fits {
            self.resize(before);
        }
        fits
    }

    /// Sets the reserved bytes without checking the limit.
    pub(crate) fn resize(&mut self, bytes: usize) {
        self.reserved.budget().assign(self.class, self.bytes(), bytes);
        self.reserved.resize(bytes);
    }
}

impl Drop for ClassBytes {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    const MIB: usize = 1 << 20;

    fn crowd(budget: &ByteBudget, bytes: usize) -> Vec<ClassBytes> {
        let one = || {
            let mut held = ClassBytes::new(budget, BudgetClass::of_size(bytes));
            held.try_grow(bytes).then_some(held)
        };
        from_fn(one).collect()
    }

    #[test]
    fn each_class_doubles_the_size() {
        let sizes = [0, FIRST_BYTES, FIRST_BYTES + 1, 2 * FIRST_BYTES, MIB, usize::MAX];
        assert_eq!(sizes.map(|bytes| BudgetClass::of_size(bytes).index()), [0, 0, 1, 1, 3, 11]);
    }

    #[test]
    fn crowds_of_any_sizes_leave_room_for_another_size() {
        let budget = ByteBudget::new(128 * MIB);
        let crowds = [10, 4, 2, 1].map(|mib| crowd(&budget, mib * MIB));
        assert_eq!(crowds.each_ref().map(Vec::len), [9, 5, 3, 3]);
        let small = crowd(&budget, 100_000);
        assert_eq!(small.len(), 7);
        drop((crowds, small));
        assert_eq!((budget.used(), budget.class_used(BudgetClass::of_size(MIB))), (0, 0));
    }

    /// INV-8.
    #[test]
    fn crowds_of_all_sizes_stay_within_the_limit() {
        let budget = ByteBudget::new(128 * MIB);
        let sizes = (0..10).rev().map(|doublings| 100_000 << doublings);
        let crowds = Vec::from_iter(sizes.map(|bytes| crowd(&budget, bytes)));
        assert!(crowds.last().is_some_and(|smallest| smallest.len() > 1));
        assert!(budget.used() <= 128 * MIB, "{}", budget.used());
    }

    #[test]
    fn above_the_limit_a_class_has_only_its_own_part_and_far_above_it_nothing() {
        let budget = ByteBudget::new(128 * MIB);
        let mut held = ClassBytes::new(&budget, BudgetClass::NODE);
        held.resize(160 * MIB);
        assert_eq!([100_000, MIB].map(|bytes| crowd(&budget, bytes).len()), [5, 0]);
        held.resize(192 * MIB);
        assert!(crowd(&budget, 100_000).is_empty());
    }
}
