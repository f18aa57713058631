//! The rights for operations of gRPC and HTTP. Each counts as the Redis command that does the same, so one set of rules
//! holds on every port.

use super::denial::{Access, Denial};
use super::rights::Rights;
use crate::redis::parse::printable;
use crate::types::database::client_key;
use crate::types::request::Operation;
use crate::types::{Command, Query, ShardOp, TransactionStep};

impl Rights {
    /// Checks an operation that was not planned from a Redis command. One denied step denies the whole.
    ///
    /// # Errors
    /// The first missing right.
    pub fn check_operation(&self, operation: &Operation) -> Result<(), Denial> {
        match operation {
            _ if self.is_unrestricted() => Ok(()),
            Operation::Shard(ShardOp::Write(write)) => self.check_command(&write.command),
            Operation::Shard(ShardOp::Read { query, .. }) => self.check_query(query),
            // The holder of a fill token makes other callers wait for its write.
            Operation::Shard(ShardOp::GetOrFill(ask)) => {
                self.check_stored("get", &ask.key, Access::READ)?;
                self.check_stored("set", &ask.key, Access::WRITE)
            }
            Operation::Multi(multi) => {
                // A watch can compare values.
                let mut watched = multi.watches().iter().map(|watch| client_key(&watch.key));
                if let Some(key) = watched.find(|key| !self.has_key(key, Access::READ)) {
                    return Err(Denial::Key(printable(key)));
                }
                multi.steps.iter().try_for_each(|step| match step {
                    TransactionStep::Write(command) => self.check_command(command),
                    TransactionStep::Read(query) => self.check_query(query),
                })
            }
            Operation::Scan(_) => self.check_as("scan", None),
            Operation::Keys(_) => self.check_as("keys", None),
            Operation::Size { .. } => self.check_as("dbsize", None),
            Operation::Flush { database: Some(_), .. } => self.check_as("flushdb", None),
            Operation::Flush { database: None, .. } => self.check_as("flushall", None),
            Operation::KillScripts => Err(Denial::Command("script|kill")),
        }
    }

    fn check_stored(
        &self,
        name: &'static str,
        stored: &[u8],
        access: Access,
    ) -> Result<(), Denial> {
        self.check_as(name, Some((client_key(stored), access)))
    }

    fn check_command(&self, command: &Command) -> Result<(), Denial> {
        let (name, access) = match command {
            Command::Set(_) | Command::Fill(_) => ("set", Access::WRITE),
            Command::GetSet(_) => ("set", Access::BOTH),
            Command::Lock(lock) => return self.check_lock("lock.acquire", &lock.key),
            Command::Renew(renew) => return self.check_lock("lock.renew", &renew.key),
            Command::Unlock(unlock) => return self.check_lock("lock.release", &unlock.key),
            Command::Delete(_) => ("del", Access::WRITE),
            Command::GetDelete(_) => ("getdel", Access::BOTH),
            Command::Expire(_) => ("expire", Access::WRITE),
            Command::GetExpire(_) => ("getex", Access::BOTH),
            Command::Increment(_) => ("incrby", Access::BOTH),
            Command::IncrementFloat(_) => ("incrbyfloat", Access::BOTH),
            Command::Append(_) => ("append", Access::WRITE),
            Command::SetRange(_) => ("setrange", Access::WRITE),
            // Only a Redis command or a node makes these.
            Command::Copy(_)
            | Command::Rename(_)
            | Command::Call(_)
            | Command::Script(_)
            | Command::ScriptResult(_)
            | Command::KillScript
            | Command::Transaction(_)
            | Command::Flush(_)
            | Command::Migrate(_)
            | Command::RestorePiece(_)
            | Command::SetLimit(_)
            | Command::SetLevel(_)
            | Command::SetEviction(_)
            | Command::RaiseVersions(_)
            | Command::Acknowledge(_)
            | Command::PutBack(_)
            | Command::ConfirmPops(_)
            | Command::InheritIds(_)
            | Command::PutValue(_)
            | Command::TransferValue(_)
            | Command::SwapDatabases(_)
            | Command::CrossShard(_)
            | Command::RecordFeed(_)
            | Command::SetRole(_)
            | Command::Replicate(_)
            | Command::Tick => return Err(Denial::Command(command.name())),
        };
        command.keys().try_for_each(|key| self.check_stored(name, key, access))
    }

    /// The right to `SET` covers locks too, unless a rule denies the lock command by its name.
    fn check_lock(&self, name: &'static str, stored: &[u8]) -> Result<(), Denial> {
        match self.check_stored(name, stored, Access::BOTH) {
            Err(_) if !self.selectors().any(|it| it.denies_by_name(name)) => {
                self.check_stored("set", stored, Access::BOTH)
            }
            checked => checked,
        }
    }

    fn check_query(&self, query: &Query) -> Result<(), Denial> {
        match query {
            Query::Get(get) => self.check_stored("get", &get.key, Access::READ),
            Query::GetRange(range) => self.check_stored("getrange", &range.key, Access::READ),
            Query::Inspect(inspect) => self.check_stored("ttl", &inspect.key, Access::READ),
            Query::Length(inspect) => self.check_stored("strlen", &inspect.key, Access::READ),
            Query::Scan(_)
            | Query::Size(_)
            | Query::Call(_)
            | Query::LastChange(_)
            | Query::IdleTime(_)
            | Query::ListLocks(_)
            | Query::MarkUsed(_) => Err(Denial::Command(query.name())),
        }
    }
}
