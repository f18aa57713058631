//! Shrinks parts, pages and the budgets of the fast path, so that ordinary workloads take the paths of large requests.
//! The switch exists only with the feature `testing`, and only `enable` sets it.
//!
//! Apply depends on it, so all replicas must run on the thread that has set it. It must not affect levels 1 and 2.

/// `normal`, unless a test has enabled tiny sizes on this thread.
#[inline]
pub fn or<T>(normal: T, tiny: T) -> T {
    if is_enabled() { tiny } else { normal }
}

/// Always false without the feature `testing`.
#[cfg(not(any(test, feature = "testing")))]
pub const fn is_enabled() -> bool {
    false
}

#[cfg(any(test, feature = "testing"))]
pub use per_thread::{TinyGuard, enable, is_enabled};

#[cfg(any(test, feature = "testing"))]
mod per_thread {
    use std::cell::Cell;

    thread_local!(static IS_ENABLED: Cell<bool> = const { Cell::new(false) });

    /// Restores the earlier sizes when dropped.
    #[derive(Debug)]
    pub struct TinyGuard(bool);

    impl Drop for TinyGuard {
        fn drop(&mut self) {
            IS_ENABLED.set(self.0);
        }
    }

    /// Makes the sizes tiny on this thread until the guard is dropped.
    pub fn enable() -> TinyGuard {
        TinyGuard(IS_ENABLED.replace(true))
    }

    #[inline]
    pub fn is_enabled() -> bool {
        IS_ENABLED.get()
    }
}
