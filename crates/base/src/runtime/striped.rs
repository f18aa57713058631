//! State that is split by thread, so that threads seldom share a lock.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Further threads share the stripes.
const STRIPES: usize = 16;

static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static OWN: usize = THREADS.fetch_add(1, Ordering::Relaxed) % STRIPES;
}

/// Processors fetch cache lines in pairs.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Padded<T>(T);

/// One `T` for each stripe. A thread's stripe differs between runs, so no result of a simulation may depend on it.
#[derive(Debug, Default)]
pub struct Striped<T>(Box<[Padded<T>; STRIPES]>);

impl<T> Striped<T> {
    /// The stripe of this thread.
    #[inline]
    pub fn own(&self) -> &T {
        self.get(OWN.with(|own| *own))
    }

    #[inline]
    pub fn get(&self, stripe: usize) -> &T {
        &self.0[stripe].0
    }

    /// All stripes with their numbers, this thread's first.
    #[inline]
    pub fn own_first(&self) -> impl Iterator<Item = (usize, &T)> {
        let own = OWN.with(|own| *own);
        (own..own + STRIPES).map(|at| (at % STRIPES, self.get(at % STRIPES)))
    }
}
