//! The server commands of a script. Those that need the node go to its Redis front end. The log gets only the script's
//! writes and reply, so their results may differ from node to node (INV-3).

use bytes::Bytes;

use super::{ScriptRun, not_of_one_shard};
use crate::redis::error_reply::error_reply;
use crate::redis::parse;
use crate::redis::row::Row;
use crate::redis::server::ServerCommand;
use crate::types::commands::ScriptUser;
use crate::types::{Database, Postponed, Reason, Refusal, RespValue};

/// A server command that has passed the check of its user's rights.
#[derive(Debug)]
pub struct ServerCall {
    pub row: &'static Row,
    pub args: Vec<Bytes>,
    pub database: Database,
    /// `None` if the script may call everything.
    pub user: Option<ScriptUser>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoServerReply {
    /// The script runs without a Redis front end.
    NoServer,
    /// The node is overloaded or stops, or the script has stopped waiting.
    Unavailable,
}

impl ScriptRun<'_> {
    pub(super) fn server_command(
        &mut self,
        command: ServerCommand,
        row: &'static Row,
        args: &[Bytes],
    ) -> Result<RespValue, Refusal> {
        Ok(match (command, args) {
            (ServerCommand::Ping, [_]) => RespValue::Simple("PONG"),
            (ServerCommand::Ping | ServerCommand::Echo, [_, text]) => RespValue::Bulk(text.clone()),
            (ServerCommand::Ping, _) => row.wrong_arity(),
            (ServerCommand::Select, [_, number]) => match parse::database(number) {
                Ok(database) => {
                    self.database = database;
                    RespValue::OK
                }
                Err(error) => error,
            },
            (ServerCommand::Time, _) => match self.wall_ms {
                Some(now_ms) => RespValue::time(self.current_time_us(now_ms)),
                None => error_reply(&Reason::NoWallTime.into()),
            },
            _ => self.ask_node(row, args)?,
        })
    }

    fn ask_node(&mut self, row: &'static Row, args: &[Bytes]) -> Result<RespValue, Refusal> {
        // A guess must not lead to a `SLOWLOG RESET`, and each pass would get another reply.
        self.keys.end_speculation()?;
        let user = self.user.as_ref().map(|(name, rights)| ScriptUser {
            name: name.clone(),
            rules: rights.to_string().into(),
        });
        let call = ServerCall { row, args: args.to_vec(), database: self.database, user };
        let env = self.env;
        let mut in_time = Ok(());
        let reply = env.server_call(call, &mut || {
            in_time = self.check_time();
            in_time.is_ok()
        });
        in_time?;
        match reply {
            Ok(reply) => Ok(reply),
            Err(NoServerReply::NoServer) => Ok(not_of_one_shard(row)),
            // No script expects such an error, and half of its writes would stay.
            Err(NoServerReply::Unavailable) => Err(Refusal::Postponed(Postponed::ServerCommand)),
        }
    }
}
