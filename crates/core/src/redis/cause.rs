//! Why a key changed, and the keyspace events that Redis publishes for that change.

use std::fmt;

use super::command_table::cause_row;
use crate::types::Expiry;

/// An event of Redis's keyspace notifications.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyspaceEvent {
    pub name: &'static str,
    /// Its letter in `notify-keyspace-events`; 0 for a change that Redis does not publish.
    pub class: u8,
}

const NEW: KeyspaceEvent = KeyspaceEvent { name: "new", class: b'n' };
const DEL: KeyspaceEvent = KeyspaceEvent { name: "del", class: b'g' };

/// The events of a cause that removes its key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OnRemoval {
    /// The cause's events.
    Same,
    /// Only `del`: the deadline has passed, or the result to store is empty.
    Del,
    /// The cause's events, then `del`: the collection has lost its last element.
    Both,
}

/// The kind of command that changed a key. The default is `SET`.
///
/// Invariant: the number is a tag that `causes!` declares.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Cause(pub(super) u8);

pub(super) struct CauseRow {
    pub tag: u8,
    pub events: &'static [KeyspaceEvent],
    pub on_removal: OnRemoval,
}

/// Declares a family's `CAUSES`, and a constant of [`Cause`] for each. A line is `NAME = tag, [(event, class)], OnRemoval;`.
/// Tags travel between nodes, so a tag is never changed or used again. A duplicate does not compile.
macro_rules! causes {
    ($($cause:ident = $tag:literal, [$(($name:literal, $class:literal)),+], $removal:ident;)+) => {
        impl Cause {
            $(pub const $cause: Cause = Cause($tag);)+
        }

        pub(in crate::redis) const CAUSES: &[$crate::redis::cause::CauseRow] = &[$($crate::redis::cause::CauseRow {
            tag: $tag,
            events: &[$($crate::redis::cause::KeyspaceEvent { name: $name, class: $class }),+],
            on_removal: $crate::redis::cause::OnRemoval::$removal,
        }),+];
    };
}
pub(super) use causes;

// The causes of typed commands, expiry and eviction. Those of calls stand beside their rows.
causes! {
    SET = 0, [("set", b'$')], Del;
    SET_EXPIRE = 1, [("set", b'$'), ("expire", b'g')], Del;
    DEL = 2, [("del", b'g')], Same;
    EXPIRED = 3, [("expired", b'x')], Same;
    EVICTED = 4, [("evicted", b'e')], Same;
    RENAME_FROM = 5, [("rename_from", b'g')], Same;
    MOVE_FROM = 6, [("move_from", b'g')], Same;
    RENAME_TO = 7, [("rename_to", b'g')], Del;
    MOVE_TO = 8, [("move_to", b'g')], Del;
    COPY_TO = 9, [("copy_to", b'g')], Del;
    RESTORE = 10, [("restore", b'g')], Del;
    EXPIRE = 11, [("expire", b'g')], Del;
    PERSIST = 12, [("persist", b'g')], Del;
    APPEND = 13, [("append", b'$')], Del;
    SETRANGE = 14, [("setrange", b'$')], Del;
    INCRBY = 15, [("incrby", b'$')], Del;
    INCRBYFLOAT = 16, [("incrbyfloat", b'$')], Del;
}

impl Cause {
    pub fn from_tag(tag: u8) -> Option<Cause> {
        cause_row(tag).map(|_| Cause(tag))
    }

    pub fn tag(self) -> u8 {
        self.0
    }

    fn row(self) -> &'static CauseRow {
        cause_row(self.0).expect("the command table lists the causes of every family")
    }

    /// The name of its first event.
    pub fn name(self) -> &'static str {
        self.row().events[0].name
    }

    /// The cause of a `SET` with this expiry.
    pub fn of_set(expiry: Expiry) -> Cause {
        match expiry {
            Expiry::AfterMs(_) | Expiry::AtMs(_) => Cause::SET_EXPIRE,
            Expiry::Never | Expiry::Keep | Expiry::KeepOrAfterMs(_) => Cause::SET,
        }
    }

    /// The cause that is reported if the command removes its key.
    pub fn for_removal(self) -> Cause {
        if self.row().on_removal == OnRemoval::Del { Cause::DEL } else { self }
    }

    /// The events of one change, in the order of Redis. The change may have created or removed its key.
    pub fn events(self, is_new: bool, is_removal: bool) -> impl Iterator<Item = KeyspaceEvent> {
        let row = if is_removal { self.for_removal() } else { self }.row();
        let del = (is_removal && row.on_removal == OnRemoval::Both).then_some(DEL);
        let published = row.events.iter().copied().filter(|event| event.class != 0);
        is_new.then_some(NEW).into_iter().chain(published).chain(del)
    }
}

impl fmt::Debug for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.row().events.iter().map(|event| event.name)).finish()
    }
}
