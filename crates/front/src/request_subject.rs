//! The key and the script that the slow log shows of a request. They are noted before it runs, because that consumes it.

use bytes::Bytes;
use raftcache_base::trace::KeyPrefix;
use raftcache_core::types::commands::Script;
use raftcache_core::types::database::client_key;
use raftcache_core::types::script::ScriptSha;
use raftcache_core::types::{Command, ShardOp, TransactionStep};
use raftcache_service::{MultiKind, Operation};

pub(crate) struct RequestSubject {
    key: Option<KeyPrefix>,
    script: Option<ScriptName>,
}

enum ScriptName {
    Sha(ScriptSha),
    Function(Bytes),
}

impl RequestSubject {
    /// A request with scripts shows the key of the first one, and its name if they are all the same.
    #[inline]
    pub fn of(operation: Option<&Operation>) -> Self {
        let scripts = match operation {
            Some(Operation::Shard(ShardOp::Write(write))) => match &write.command {
                Command::Script(script) if !script.is_command() => Some((&**script, true)),
                _ => None,
            },
            Some(Operation::Multi(multi)) if !matches!(multi.kind, MultiKind::Pipeline { .. }) => {
                first_script(&multi.steps)
            }
            _ => None,
        };
        let key = match scripts {
            Some((first, _)) => first.keys.first().filter(|_| !first.is_keyless),
            None => operation.and_then(Operation::first_key),
        };
        let script = scripts.filter(|(_, is_only)| *is_only).map(|(it, _)| match it.is_function {
            true => ScriptName::Function(it.source.text.clone()),
            false => ScriptName::Sha(it.source.sha),
        });
        RequestSubject { key: key.map(|key| KeyPrefix::of(client_key(key))), script }
    }

    pub fn key(&self) -> Option<Vec<u8>> {
        self.key.as_ref().map(KeyPrefix::render)
    }

    pub fn script(&self) -> Option<String> {
        self.script.as_ref().map(|name| match name {
            ScriptName::Sha(sha) => sha.to_string(),
            ScriptName::Function(name) => KeyPrefix::of(name).render().escape_ascii().to_string(),
        })
    }
}

/// Also whether the steps run no other script.
fn first_script(steps: &[TransactionStep]) -> Option<(&Script, bool)> {
    let scripts = steps.iter().filter_map(TransactionStep::write).flat_map(Command::scripts);
    let mut scripts = scripts.filter(|script| !script.is_command());
    let first = scripts.next()?;
    Some((first, scripts.all(|other| other.source.sha == first.source.sha)))
}
