//! Which simulated node a task belongs to, so that a simulation can pause one node among many on one runtime.
//!
//! A task belongs to the process of the task that spawned it.

use std::cell::RefCell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

thread_local! {
    /// The process of the task that is being polled.
    static CURRENT: RefCell<Option<SimProcess>> = const { RefCell::new(None) };
}

/// The tasks of one incarnation of a simulated node. Cheap to clone; its lock is held briefly.
#[derive(Clone, Debug, Default)]
pub struct SimProcess(Arc<Mutex<ProcessState>>);

#[derive(Debug, Default)]
struct ProcessState {
    paused: bool,
    starved: Option<&'static str>,
    /// Tasks that were woken and not polled, in that order.
    due: Vec<Waker>,
}

impl SimProcess {
    /// `future` as a task of this process, with all that it spawns.
    pub fn task<F: Future>(&self, name: &'static str, future: F) -> SimTask<F> {
        SimTask { process: Some(self.clone()), name, future: Box::pin(future) }
    }

    /// Stops polling all tasks, like SIGSTOP. Time keeps advancing.
    pub fn pause(&self) {
        self.0.lock().paused = true;
    }

    /// Stops polling the tasks of this name, as if their thread got no CPU.
    pub fn starve(&self, name: &'static str) {
        self.0.lock().starved = Some(name);
    }

    pub fn is_paused(&self) -> bool {
        self.0.lock().paused
    }

    /// Resumes all tasks. A scheduler promises no order: with `newest_first` a request that came during the pause
    /// is served before the timers that expired.
    pub fn resume(&self, newest_first: bool) {
        let mut due = std::mem::take(&mut *self.0.lock()).due;
        if newest_first {
            due.reverse();
        }
        due.into_iter().for_each(Waker::wake);
    }
}

/// `future` as a task of the process that calls this, if any does.
pub fn inherited<T>(
    name: &'static str,
    future: impl Future<Output = T> + Send + 'static,
) -> SimTask<dyn Future<Output = T> + Send> {
    SimTask { process: CURRENT.with_borrow(Clone::clone), name, future: Box::pin(future) }
}

/// A future that is polled only while its process runs.
#[derive(Debug)]
pub struct SimTask<F: ?Sized> {
    process: Option<SimProcess>,
    name: &'static str,
    future: Pin<Box<F>>,
}

/// Restores the previous current process on drop, also after a panic.
struct RestoreCurrent(Option<SimProcess>);

impl Drop for RestoreCurrent {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}

impl<F: Future + ?Sized> Future for SimTask<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        if let Some(process) = &self.process {
            let mut state = process.0.lock();
            if state.paused || state.starved == Some(self.name) {
                state.due.push(context.waker().clone());
                return Poll::Pending;
            }
        }
        let _entered = RestoreCurrent(CURRENT.replace(self.process.clone()));
        self.future.as_mut().poll(context)
    }
}
