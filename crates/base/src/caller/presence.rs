//! Whether the client of a connection still waits for its replies. The service asks, and the front end answers.

use std::net::TcpStream;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::runtime::clock::{Instant, now};
use crate::runtime::interruptions::{Interruption, Interruptions};

/// The event of a close or half-close, also behind unread input such as the last record of TLS.
#[cfg(target_os = "linux")]
const INPUT_END: PollFlags = PollFlags::RDHUP;
#[cfg(not(target_os = "linux"))]
const INPUT_END: PollFlags = PollFlags::HUP;

/// Its locks are parking_lot's: held for a copy, or for one system call.
#[derive(Debug)]
pub struct ClientPresence {
    opened: Instant,
    is_in_doubt: AtomicBool,
    has_left: AtomicBool,
    /// A second handle on the socket of a Redis or HTTP client in doubt.
    socket: Mutex<Option<TcpStream>>,
    /// The front end has had time to look at the socket since this interruption.
    checked: Mutex<Interruption>,
    waited_until: Mutex<Instant>,
}

impl Default for ClientPresence {
    fn default() -> Self {
        let opened = now();
        ClientPresence {
            opened,
            is_in_doubt: AtomicBool::new(false),
            has_left: AtomicBool::new(false),
            socket: Mutex::default(),
            checked: Mutex::default(),
            waited_until: Mutex::new(opened),
        }
    }
}

impl ClientPresence {
    /// While this is set, a Redis connection reads to the end of its input, and takes a close for giving up. gRPC and HTTP
    /// always do, and drop the request.
    #[inline]
    pub fn set_in_doubt(&self, is_in_doubt: bool) {
        if self.is_in_doubt() != is_in_doubt {
            self.is_in_doubt.store(is_in_doubt, Relaxed);
            self.release_socket();
        }
    }

    /// Lets `has_left_by_now` look at the socket until the doubt ends. `duplicate` is called unless there is a handle.
    #[cold]
    pub fn lend_socket(&self, duplicate: impl FnOnce() -> Option<TcpStream>) {
        let mut socket = self.socket.lock();
        if socket.is_none() {
            *socket = duplicate();
        }
    }

    /// The handle keeps the connection open.
    pub fn release_socket(&self) {
        self.socket.lock().take();
    }

    #[inline]
    pub fn is_in_doubt(&self) -> bool {
        self.is_in_doubt.load(Relaxed)
    }

    /// No write of this connection gets another attempt.
    pub fn mark_left(&self) {
        self.has_left.store(true, Relaxed);
    }

    #[inline]
    pub fn has_left(&self) -> bool {
        self.has_left.load(Relaxed)
    }

    /// Also asks the kernel about a client in doubt. After a stall, any task may run before the connection has seen its close.
    #[inline]
    pub fn has_left_by_now(&self) -> bool {
        if self.is_in_doubt() && self.has_input_ended() {
            self.mark_left();
        }
        self.has_left()
    }

    #[cold]
    fn has_input_ended(&self) -> bool {
        self.socket.lock().as_ref().is_some_and(|socket| {
            let at_once = Timespec::default();
            poll(&mut [PollFd::new(socket, INPUT_END)], Some(&at_once)).is_ok_and(|ready| ready > 0)
        })
    }

    /// The interruption for which a request that `began` then must check its client. `at` is the present time.
    #[inline]
    pub fn unchecked(
        &self,
        node: &Interruptions,
        began: Instant,
        at: Instant,
    ) -> Option<Interruption> {
        node.last(self.opened, began, at).filter(|last| !self.is_checked(*last))
    }

    pub fn is_checked(&self, interruption: Interruption) -> bool {
        interruption <= *self.checked.lock()
    }

    pub fn on_checked(&self, interruption: Interruption) {
        let mut checked = self.checked.lock();
        *checked = interruption.max(*checked);
    }

    /// The end of the last wait for room by any part of the connection's request.
    pub fn waited_until(&self) -> Instant {
        *self.waited_until.lock()
    }

    pub fn on_waited(&self) {
        *self.waited_until.lock() = now();
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{Shutdown, TcpListener};

    use super::*;

    #[test]
    fn a_close_shows_before_the_connection_has_read_it() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (socket, presence) = (listener.accept().unwrap().0, ClientPresence::default());
        presence.set_in_doubt(true);
        presence.lend_socket(|| socket.try_clone().ok());
        client.write_all(b"x").unwrap();
        assert_eq!(socket.peek(&mut [0]).unwrap(), 1);
        assert!(!presence.has_left_by_now());

        client.shutdown(Shutdown::Write).unwrap();
        poll(&mut [PollFd::new(&socket, INPUT_END)], None).unwrap();
        assert!(!presence.has_left() && presence.has_left_by_now());

        presence.set_in_doubt(false);
        assert_eq!((&socket).read(&mut [0]).unwrap(), 1);
        drop(socket);
        assert_eq!(client.read(&mut [0]).unwrap(), 0, "no handle is left");
    }
}
