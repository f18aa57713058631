//! Hooks for tests. Without the feature `testing` each is an empty function.

pub mod mutant;
pub mod probe;
pub mod tiny;

/// Lets `work` run on another thread with this thread's mutants and sizes.
#[cfg(any(test, feature = "testing"))]
pub fn with_switches(work: impl FnOnce() + Send) -> impl FnOnce() + Send {
    let (work, is_tiny) = (mutant::inherit(work), tiny::is_enabled());
    move || {
        let _tiny = is_tiny.then(tiny::enable);
        work();
    }
}

/// Returns `work`: there are no switches without the feature `testing`.
#[cfg(not(any(test, feature = "testing")))]
pub fn with_switches(work: impl FnOnce() + Send) -> impl FnOnce() + Send {
    work
}
