//! `MONITOR`: shows the commands of this node's Redis clients to other clients.
//!
//! Lines travel like pub/sub messages, and share their memory limit. So a command never waits for a monitor, and a
//! monitor that falls behind is closed (INV-8). The line format is Redis's:
//! <https://redis.io/docs/latest/commands/monitor/>.
//!
//! An `EXEC` that `WATCH` aborts is shown too, because the line is sent before the shard decides. The data commands of
//! a script are not, because another node may run the script, and may discard and repeat that run.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::RwLock;
use raftcache_base::auth::User;
use raftcache_base::pubsub::PushQueue;
use raftcache_core::redis::error_reply::error_reply;
use raftcache_core::redis::parse::{self, is};
use raftcache_core::redis::row::Row;
use raftcache_core::types::{Database, Error, Resource, RespValue};

use super::clients::Client;
use super::session::Session;
use super::shared::Resp;

/// Each adds work to every command.
const MONITORS_MAX: usize = 32;
/// A line shows arguments up to one part in this many of `resp.pubsub_size_max`. Escaped, they take up to four times
/// as much, which is an eighth of a monitor's backlog.
const LINE_DIVISOR: usize = 128;

#[derive(Debug, Default)]
pub(super) struct Monitors {
    /// Invariant: whether `receivers` has any. Commands read only this while nobody monitors.
    has_any: AtomicBool,
    /// parking_lot: held for one line, never across an await.
    receivers: RwLock<Vec<(Arc<Client>, Arc<PushQueue>)>>,
}

/// Keeps a client a monitor until dropped.
pub(super) struct Monitoring {
    monitors: Arc<Monitors>,
    client: Arc<Client>,
}

impl Monitors {
    pub(super) fn add(
        self: &Arc<Self>,
        client: &Arc<Client>,
        queue: &Arc<PushQueue>,
    ) -> Result<Monitoring, RespValue> {
        let mut receivers = self.receivers.write();
        if receivers.len() == MONITORS_MAX {
            return Err(error_reply(&Error::exhausted(Resource::Monitors, MONITORS_MAX)));
        }
        receivers.push((Arc::clone(client), Arc::clone(queue)));
        self.has_any.store(true, Ordering::Relaxed);
        client.update(|state| state.is_monitor = true);
        Ok(Monitoring { monitors: Arc::clone(self), client: Arc::clone(client) })
    }

    #[inline]
    pub(super) fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Relaxed)
    }
}

impl Drop for Monitoring {
    fn drop(&mut self) {
        let mut receivers = self.monitors.receivers.write();
        receivers.retain(|(client, _)| client.id != self.client.id);
        self.monitors.has_any.store(!receivers.is_empty(), Ordering::Relaxed);
        self.client.update(|state| state.is_monitor = false);
    }
}

/// Shows a command that has passed its checks to the monitors whose users may see it.
#[cold]
pub(super) fn show(resp: &Resp, session: &Session, row: &Row, args: &[Bytes]) {
    // `ACL SETUSER` and `CONFIG SET` can carry passwords.
    if row.has_flag("admin") {
        return;
    }
    let (auth, mut shared) = (resp.front.service.auth(), None);
    let may_observe = |user: Arc<User>| user.rights().may_observe(row, args);
    for (client, queue) in resp.clients.monitors.receivers.read().iter() {
        if !auth.has_users() || client.current_user(auth).is_some_and(may_observe) {
            // A queue that overflows closes its own connection.
            queue.push(shared.get_or_insert_with(|| queue.share(line(resp, session, row, args))));
        }
    }
}

fn line(resp: &Resp, session: &Session, row: &Row, args: &[Bytes]) -> Vec<u8> {
    let (us, address) = (resp.clock.wall_us(), session.registration.client.monitored_address());
    let (seconds, us, database) =
        (us / 1_000_000, us % 1_000_000, shown_database(session, row, args));
    let mut line = format!("+{seconds}.{us:06} [{database} {address}]").into_bytes();
    let secrets = secret_arguments(row, args);
    let bytes_max = resp.front.limits.resp.pubsub_size_max / LINE_DIVISOR;
    for (at, arg) in args.iter().enumerate() {
        let Some(room @ 1..) = bytes_max.checked_sub(line.len()) else {
            line.extend(format!(" \"... ({} more arguments)\"", args.len() - at).bytes());
            break;
        };
        let shown: &[u8] = if secrets.contains(&at) { b"(redacted)" } else { arg };
        put_quoted(&mut line, shown, room);
    }
    line.extend(b"\r\n");
    line
}

/// As in Redis, the line of `SELECT` has the new database.
fn shown_database(session: &Session, row: &Row, args: &[Bytes]) -> Database {
    match (row.name, args) {
        ("select", [_, number]) => parse::database(number).unwrap_or(session.database),
        _ => session.database,
    }
}

fn secret_arguments(row: &Row, args: &[Bytes]) -> Range<usize> {
    match (row.name, args.get(2..).unwrap_or_default()) {
        ("auth", _) => 1..args.len(),
        ("hello", [name, _]) if is(name, "setname") => 0..0,
        ("hello", [auth, _, _]) if is(auth, "auth") => 3..5,
        ("hello", [auth, _, _, name, _]) if is(auth, "auth") && is(name, "setname") => 3..5,
        ("hello", [name, _, auth, _, _]) if is(auth, "auth") && is(name, "setname") => 5..7,
        // After a mistyped option, any argument may be the password.
        ("hello", _) => 2..args.len(),
        _ => 0..0,
    }
}

fn put_quoted(line: &mut Vec<u8>, arg: &[u8], bytes_max: usize) {
    let (shown, cut) = arg.split_at(arg.len().min(bytes_max));
    line.extend(b" \"");
    for byte in shown {
        match byte {
            0x07 => line.extend(b"\\a"),
            0x08 => line.extend(b"\\b"),
            b'\'' => line.push(*byte),
            _ => line.extend(byte.escape_ascii()),
        }
    }
    if !cut.is_empty() {
        line.extend(format!("... ({} more bytes)", cut.len()).bytes());
    }
    line.push(b'"');
}
