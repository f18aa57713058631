//! Decides which commands of a transaction run before, in and after its commit
//! (docs/adr/0013-scripts.md).

use bytes::Bytes;
use raftcache_core::redis::parse::is;
use raftcache_core::redis::row::{Row, Run};
use raftcache_core::redis::server::ServerCommand;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::resp) enum ExecPhase {
    /// Later commands need its effect.
    BeforeCommit,
    /// It is a part of the atomic request, or has no effect without it.
    Commit,
    AfterCommit,
}

/// The commands of a queue on which the phases of the others depend, by their places.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::resp) struct QueueOrder {
    last_eval: usize,
    last_fcall: usize,
    last_with_keys: usize,
    first_subscription: Option<usize>,
    has_login: bool,
}

impl QueueOrder {
    /// Notes the next command, and returns its error if it cannot be queued.
    pub(in crate::resp) fn add(
        &mut self,
        place: usize,
        row: &Row,
        args: &[Bytes],
    ) -> Option<String> {
        use ServerCommand::{Auth, Hello, Publish, Subscribe, Unsubscribe};
        match row.run {
            Run::Server(Auth) => self.has_login = true,
            Run::Server(Hello) => self.has_login |= args.iter().any(|arg| is(arg, "auth")),
            Run::Server(Subscribe(_) | Unsubscribe(_)) => {
                self.first_subscription.get_or_insert(place);
            }
            // It would run with the rights of the earlier user.
            Run::Server(Publish(_)) | Run::Typed(_) | Run::Call(_) if self.has_login => {
                let name = row.name;
                return Some(format!(
                    "ERR '{name}' cannot follow AUTH in a transaction; send AUTH before MULTI"
                ));
            }
            Run::Server(_) => {}
            Run::Typed(_) | Run::Call(_) => {
                self.last_with_keys = place;
                if row.name.starts_with("eval") {
                    self.last_eval = place;
                } else if row.name.starts_with("fcall") {
                    self.last_fcall = place;
                }
            }
        }
        None
    }

    #[inline]
    pub(in crate::resp) fn phase(&self, place: usize, row: &Row) -> ExecPhase {
        use ServerCommand::{Echo, Ping, Publish, Select, Time, Unwatch};
        match row.run {
            Run::Server(Ping | Publish(_))
                if self.first_subscription.is_some_and(|at| at < place) =>
            {
                ExecPhase::AfterCommit
            }
            Run::Server(Echo | Ping | Publish(_) | Select | Time | Unwatch) => ExecPhase::Commit,
            Run::Typed(_) | Run::Call(_) if row.in_sequence || row.group != "scripting" => {
                ExecPhase::Commit
            }
            _ if place < self.last_dependent(row) => ExecPhase::BeforeCommit,
            _ => ExecPhase::AfterCommit,
        }
    }

    /// The place of the last command that uses the state which `row` changes or shows; else 0.
    fn last_dependent(&self, row: &Row) -> usize {
        match row.name.split_once('|') {
            Some(("script", "exists" | "flush" | "load")) => self.last_eval,
            Some(("function", name)) if name != "kill" => self.last_fcall,
            Some(("client", "caching" | "getredir" | "tracking" | "trackinginfo")) => {
                self.last_with_keys
            }
            _ => 0,
        }
    }
}
