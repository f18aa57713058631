//! Counts the bytes that one kind of buffer holds on a node, against a limit (INV-8).
//!
//! Together the limits of all budgets exceed the node's memory, because the buffers are rarely full together. So each
//! budget owns only a sixteenth of its limit, and borrows the rest from the node's [`BudgetPool`]. The pool has no counter
//! of its own. A budget reads those of the others only while it borrows, so the pool costs an ordinary request nothing.
//!
//! A budget only counts. Its caller decides whether to refuse, wait, or drop something at the limit.

mod classes;
mod demand;
mod shared_buffers;

use std::borrow::Borrow;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock, Weak};

use self::classes::ClassAccount;
pub use self::classes::{BudgetClass, ClassBytes};
pub(crate) use self::demand::BudgetDemand;
pub(crate) use self::shared_buffers::{SharedBuffer, SharedBuffers};

/// A budget owns one part in this many of its limit.
const OWNED_DIVISOR: usize = 16;
/// Budgets that one pool can have.
const MEMBERS_MAX: usize = 24;

/// The bytes of one kind of buffer. Clones share the count. The default has no limit.
#[derive(Clone, Debug)]
pub struct ByteBudget(Arc<BudgetAccount>);

#[derive(Debug)]
struct BudgetAccount {
    /// Invariant: the sum over the live reservations.
    used: AtomicUsize,
    /// The bytes that fit whatever the pool has left. Invariant: at most `bytes_max`.
    owned: AtomicUsize,
    bytes_max: AtomicUsize,
    pool: Weak<BudgetPool>,
    /// Invariant: together they have at most `used`.
    classes: OnceLock<Box<[ClassAccount; BudgetClass::COUNT]>>,
}

/// Bytes that count against a budget, and are released on drop. With `&ByteBudget`, it costs no reference count.
#[derive(Debug, Default)]
#[must_use]
pub struct ReservedBytes<B: Borrow<ByteBudget> = ByteBudget> {
    budget: B,
    bytes: usize,
}

/// The memory from which the budgets of one node borrow. The default has no limit.
#[derive(Debug)]
pub struct BudgetPool {
    /// What all members may borrow together.
    lent_max: AtomicUsize,
    /// The part of the process's free memory that is never lent.
    kept_free: AtomicUsize,
    /// Filled from the front, so that reading them takes no lock.
    members: [OnceLock<ByteBudget>; MEMBERS_MAX],
}

impl Default for ByteBudget {
    fn default() -> Self {
        ByteBudget::new(usize::MAX)
    }
}

impl ByteBudget {
    /// Creates a budget outside any pool.
    pub fn new(bytes_max: usize) -> Self {
        ByteBudget(Arc::new(BudgetAccount {
            used: AtomicUsize::new(0),
            owned: AtomicUsize::new(bytes_max),
            bytes_max: AtomicUsize::new(bytes_max),
            pool: Weak::new(),
            classes: OnceLock::new(),
        }))
    }

    /// A budget without a limit, `usize::MAX`, owns nothing: only its pool bounds it.
    pub(crate) fn set_bytes_max(&self, bytes_max: usize) {
        let owned = if bytes_max == usize::MAX { 0 } else { bytes_max / OWNED_DIVISOR };
        self.0.owned.store(owned, Relaxed);
        self.0.bytes_max.store(bytes_max, Relaxed);
    }

    #[inline]
    pub fn used(&self) -> usize {
        self.0.used.load(Relaxed)
    }

    /// The budget's own limit.
    #[inline]
    pub fn bytes_max(&self) -> usize {
        self.0.bytes_max.load(Relaxed)
    }

    /// The limit in force: `bytes_max`, or less while the pool has too little left.
    pub fn limit(&self) -> usize {
        let Some(pool) = self.0.pool.upgrade() else { return self.bytes_max() };
        let others = pool.members().filter(|member| !Arc::ptr_eq(&member.0, &self.0));
        let lent: usize = others.map(ByteBudget::borrowed).sum();
        let left = pool.lent_max.load(Relaxed).saturating_sub(lent);
        self.bytes_max().min(self.owned().saturating_add(left))
    }

    /// Whether the budget may hold `total` bytes now.
    #[inline]
    pub fn allows(&self, total: usize) -> bool {
        total <= self.owned() || total <= self.limit()
    }

    /// Creates an empty reservation.
    pub fn reservation(&self) -> ReservedBytes {
        ReservedBytes::new(self.clone())
    }

    #[inline]
    fn owned(&self) -> usize {
        self.0.owned.load(Relaxed)
    }

    /// What a budget holds above its own limit is not charged to the others.
    fn borrowed(&self) -> usize {
        self.used().min(self.bytes_max()).saturating_sub(self.owned())
    }

    /// Counts bytes for a holder that threads share, which must `subtract` them. Returns the previous total.
    #[inline]
    pub(crate) fn add(&self, bytes: usize) -> usize {
        self.0.used.fetch_add(bytes, Relaxed)
    }

    #[inline]
    pub(crate) fn subtract(&self, bytes: usize) {
        self.0.used.fetch_sub(bytes, Relaxed);
    }
}

impl<B: Borrow<ByteBudget>> ReservedBytes<B> {
    /// Creates an empty reservation.
    #[inline]
    pub fn new(budget: B) -> Self {
        ReservedBytes { budget, bytes: 0 }
    }

    #[inline]
    pub fn budget(&self) -> &ByteBudget {
        self.budget.borrow()
    }

    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Reserves `more` bytes if they fit the budget.
    #[must_use]
    pub fn try_grow(&mut self, more: usize) -> bool {
        let budget = self.budget();
        let fitting = |used: usize| used.checked_add(more).filter(|total| budget.allows(*total));
        let fits = budget.0.used.try_update(Relaxed, Relaxed, fitting).is_ok();
        self.bytes += if fits { more } else { 0 };
        fits
    }

    /// Counts `more` bytes without checking the limit. Returns the budget's previous total.
    #[inline]
    pub fn grow(&mut self, more: usize) -> usize {
        self.bytes += more;
        self.budget().add(more)
    }

    /// Releases `less` of the reserved bytes.
    pub fn shrink(&mut self, less: usize) {
        assert!(less <= self.bytes, "bytes were released twice");
        self.bytes -= less;
        self.budget().subtract(less);
    }

    /// Sets the reserved bytes without checking the limit.
    pub fn resize(&mut self, bytes: usize) {
        if bytes > self.bytes {
            self.grow(bytes - self.bytes);
        } else if bytes < self.bytes {
            self.shrink(self.bytes - bytes);
        }
    }
}

impl<B: Borrow<ByteBudget>> Drop for ReservedBytes<B> {
    #[inline]
    fn drop(&mut self) {
        self.budget().subtract(self.bytes);
    }
}

impl Default for BudgetPool {
    fn default() -> Self {
        let (kept_free, members) = Default::default();
        BudgetPool { lent_max: AtomicUsize::new(usize::MAX), kept_free, members }
    }
}

impl BudgetPool {
    /// Adds a budget that has no limit yet.
    pub(crate) fn add(self: &Arc<Self>) -> ByteBudget {
        let budget = ByteBudget(Arc::new(BudgetAccount {
            used: AtomicUsize::new(0),
            owned: AtomicUsize::new(0),
            bytes_max: AtomicUsize::new(usize::MAX),
            pool: Arc::downgrade(self),
            classes: OnceLock::new(),
        }));
        let has_joined = self.members.iter().any(|place| place.set(budget.clone()).is_ok());
        assert!(has_joined, "a node has at most {MEMBERS_MAX} budgets");
        budget
    }

    /// The budgets of the pool, in the order in which they were added.
    pub fn members(&self) -> impl Iterator<Item = &ByteBudget> {
        self.members.iter().map_while(OnceLock::get)
    }

    /// Sets the part of the free memory that is never lent.
    pub fn keep_free(&self, bytes: usize) {
        self.kept_free.store(bytes, Relaxed);
    }

    /// Lets the budgets hold `assured_bytes` together, or `free_bytes` more than now if that is more.
    pub(crate) fn set_memory(&self, assured_bytes: usize, free_bytes: usize) {
        let owned: usize = self.members().map(ByteBudget::owned).sum();
        let used: usize = self.members().map(|it| it.used().min(it.bytes_max())).sum();
        let lendable = used.saturating_add(free_bytes).saturating_sub(self.kept_free.load(Relaxed));
        let bytes_max = assured_bytes.max(lendable);
        self.lent_max.store(bytes_max.saturating_sub(owned), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool_of<const N: usize>(limits: [usize; N]) -> (Arc<BudgetPool>, [ByteBudget; N]) {
        let pool = Arc::<BudgetPool>::default();
        let budgets = limits.map(|bytes_max| {
            let budget = pool.add();
            budget.set_bytes_max(bytes_max);
            budget
        });
        (pool, budgets)
    }

    #[test]
    fn reservations_share_the_limit_and_release_on_drop() {
        let budget = ByteBudget::new(100);
        let mut first = budget.reservation();
        let mut second = ReservedBytes::new(&budget);
        assert!(first.try_grow(60));
        assert!(!second.try_grow(41) && !second.try_grow(usize::MAX));
        assert_eq!((budget.used(), second.bytes()), (60, 0), "a refusal holds nothing");
        assert_eq!(second.grow(50), 60);
        assert!(!budget.allows(budget.used()));
        first.resize(10);
        second.shrink(20);
        assert_eq!(budget.used(), 40);
        drop((first, second));
        assert_eq!(budget.used(), 0);
    }

    /// INV-8.
    #[test]
    fn budgets_together_hold_what_their_pool_has_and_each_keeps_its_own_part() {
        let (pool, [first, second, unlimited]) = pool_of([1_600, 1_600, usize::MAX]);
        pool.set_memory(1_000, 0);
        assert_eq!([first.limit(), second.limit(), unlimited.limit()], [900, 900, 800]);
        let mut held = first.reservation();
        assert!(held.try_grow(900) && !held.try_grow(1));
        assert_eq!([second.limit(), unlimited.limit()], [100, 0]);
        held.resize(400);
        assert_eq!(second.limit(), 600);
    }

    #[test]
    fn free_memory_lifts_the_pool_but_no_budget_above_its_own_limit() {
        let (pool, [first, second]) = pool_of([1_600, 1_600]);
        let mut held = first.reservation();
        held.grow(1 << 40);
        pool.set_memory(1_000, 700);
        assert_eq!(second.limit(), 700);
        pool.set_memory(1_000, 5_000);
        assert_eq!(second.limit(), 1_600);
        pool.keep_free(4_500);
        pool.set_memory(1_000, 5_000);
        assert_eq!(second.limit(), 500);
    }
}
