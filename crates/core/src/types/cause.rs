//! Why a key changed, and the keyspace events that Redis publishes for that change.

use super::Expiry;

/// An event of Redis's keyspace notifications.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeyspaceEvent {
    pub name: &'static str,
    /// Its letter in `notify-keyspace-events`.
    pub class: u8,
}

const NEW: KeyspaceEvent = KeyspaceEvent { name: "new", class: b'n' };
const DEL: KeyspaceEvent = KeyspaceEvent { name: "del", class: b'g' };

/// The events of a cause that removes its key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnRemoval {
    /// The cause's events.
    Same,
    /// Only `del`: the deadline has passed, or the result to store is empty.
    Del,
    /// The cause's events, then `del`: the collection has lost its last element.
    Both,
}

/// A row is `Variant = tag, [(event, class)], OnRemoval;`. Tags travel between nodes, so they are append only.
macro_rules! causes {
    ($($(#[$attribute:meta])* $cause:ident = $tag:literal, [$(($name:literal, $class:literal)),+], $removal:ident;)+) => {
        /// The kind of command that changed a key.
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
        pub enum Cause { $($(#[$attribute])* $cause = $tag),+ }

        impl Cause {
            pub fn from_tag(tag: u8) -> Option<Cause> {
                match tag {
                    $($tag => Some(Cause::$cause),)+
                    _ => None,
                }
            }

            /// The cause that has only this event.
            fn of_event(name: &str) -> Option<Cause> {
                match [name][..] {
                    $([$($name),+] => Some(Cause::$cause),)+
                    _ => None,
                }
            }

            fn row(self) -> (&'static [KeyspaceEvent], OnRemoval) {
                match self {
                    $(Cause::$cause => (&[$(KeyspaceEvent { name: $name, class: $class }),+], OnRemoval::$removal),)+
                }
            }
        }
    };
}

causes! {
    #[default]
    Set = 0, [("set", b'$')], Del;
    SetExpire = 1, [("set", b'$'), ("expire", b'g')], Del;
    Del = 2, [("del", b'g')], Same;
    Expired = 3, [("expired", b'x')], Same;
    Evicted = 4, [("evicted", b'e')], Same;
    RenameFrom = 5, [("rename_from", b'g')], Same;
    MoveFrom = 6, [("move_from", b'g')], Same;
    RenameTo = 7, [("rename_to", b'g')], Del;
    MoveTo = 8, [("move_to", b'g')], Del;
    CopyTo = 9, [("copy_to", b'g')], Del;
    Restore = 10, [("restore", b'g')], Del;
    Expire = 11, [("expire", b'g')], Del;
    Persist = 12, [("persist", b'g')], Del;
    Append = 13, [("append", b'$')], Del;
    Setrange = 14, [("setrange", b'$')], Del;
    Incrby = 15, [("incrby", b'$')], Del;
    Incrbyfloat = 16, [("incrbyfloat", b'$')], Del;
    Setbit = 17, [("setbit", b'$')], Del;
    Hset = 18, [("hset", b'h')], Del;
    Hincrby = 19, [("hincrby", b'h')], Del;
    Hincrbyfloat = 20, [("hincrbyfloat", b'h')], Del;
    Hdel = 21, [("hdel", b'h')], Both;
    Lpush = 22, [("lpush", b'l')], Del;
    Rpush = 23, [("rpush", b'l')], Del;
    Lset = 24, [("lset", b'l')], Del;
    Linsert = 25, [("linsert", b'l')], Del;
    LpushLpop = 26, [("lpush", b'l'), ("lpop", b'l')], Del;
    LpushRpop = 27, [("lpush", b'l'), ("rpop", b'l')], Del;
    RpushLpop = 28, [("rpush", b'l'), ("lpop", b'l')], Del;
    RpushRpop = 29, [("rpush", b'l'), ("rpop", b'l')], Del;
    Lpop = 30, [("lpop", b'l')], Both;
    Rpop = 31, [("rpop", b'l')], Both;
    Lrem = 32, [("lrem", b'l')], Both;
    Ltrim = 33, [("ltrim", b'l')], Both;
    Sadd = 34, [("sadd", b's')], Del;
    Sinterstore = 35, [("sinterstore", b's')], Del;
    Sunionstore = 36, [("sunionstore", b's')], Del;
    Sdiffstore = 37, [("sdiffstore", b's')], Del;
    Srem = 38, [("srem", b's')], Both;
    Spop = 39, [("spop", b's')], Both;
    Zadd = 40, [("zadd", b'z')], Del;
    Zincr = 41, [("zincr", b'z')], Del;
    Zinterstore = 42, [("zinterstore", b'z')], Del;
    Zunionstore = 43, [("zunionstore", b'z')], Del;
    Zdiffstore = 44, [("zdiffstore", b'z')], Del;
    Zrangestore = 45, [("zrangestore", b'z')], Del;
    Zrem = 46, [("zrem", b'z')], Both;
    Zpopmin = 47, [("zpopmin", b'z')], Both;
    Zpopmax = 48, [("zpopmax", b'z')], Both;
    Zremrangebylex = 49, [("zremrangebylex", b'z')], Both;
    Zremrangebyrank = 50, [("zremrangebyrank", b'z')], Both;
    Zremrangebyscore = 51, [("zremrangebyscore", b'z')], Both;
    Xadd = 52, [("xadd", b't')], Del;
    XaddXtrim = 53, [("xadd", b't'), ("xtrim", b't')], Del;
    Xtrim = 54, [("xtrim", b't')], Del;
    Xdel = 55, [("xdel", b't')], Del;
    Xsetid = 56, [("xsetid", b't')], Del;
}

impl Cause {
    pub fn tag(self) -> u8 {
        self as u8
    }

    /// The name of its first event.
    pub fn name(self) -> &'static str {
        self.row().0[0].name
    }

    /// The cause of a `SET` with this expiry.
    pub fn of_set(expiry: Expiry) -> Cause {
        match expiry {
            Expiry::AfterMs(_) | Expiry::AtMs(_) => Cause::SetExpire,
            Expiry::Never | Expiry::Keep | Expiry::KeepOrAfterMs(_) => Cause::Set,
        }
    }

    /// The cause that is reported if the command removes its key.
    pub fn for_removal(self) -> Cause {
        if self.row().1 == OnRemoval::Del { Cause::Del } else { self }
    }

    /// The cause of a call row's changes. `None` if it depends on the arguments: the row then calls `Db::set_cause`.
    pub fn of_row(name: &str) -> Option<Cause> {
        match name {
            "bitop" => Some(Cause::Set),
            "bitfield" => Some(Cause::Setbit),
            "hmset" | "hsetnx" => Some(Cause::Hset),
            "lpushx" => Some(Cause::Lpush),
            "rpushx" => Some(Cause::Rpush),
            name => Cause::of_event(name),
        }
    }

    /// The events of one change, in the order of Redis. The change may have created or removed its key.
    pub fn events(self, is_new: bool, is_removal: bool) -> impl Iterator<Item = KeyspaceEvent> {
        let (own, on_removal) = if is_removal { self.for_removal() } else { self }.row();
        let del = (is_removal && on_removal == OnRemoval::Both).then_some(DEL);
        is_new.then_some(NEW).into_iter().chain(own.iter().copied()).chain(del)
    }
}
