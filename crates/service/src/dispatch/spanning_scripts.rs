//! The scripts that have lately used undeclared keys of other shards. They go to the coordinator without a first attempt.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::RwLock;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::Command;
use raftcache_core::types::script::ScriptSha;

/// Short, because most calls of a script may need only one shard.
const TTL: Duration = Duration::from_secs(1);
const SCRIPTS_MAX: usize = 256;

/// Each with its expiry. parking_lot: held for a look-up.
#[derive(Default)]
pub(crate) struct SpanningScripts(RwLock<BTreeMap<ScriptSha, Instant>>);

impl SpanningScripts {
    pub(crate) fn insert(&self, command: &Command) {
        let (mut known, at) = (self.0.write(), now());
        known.retain(|_, until| at < *until);
        let free = SCRIPTS_MAX - known.len();
        // Only the first item of a sequence has run.
        let first = command.as_sequence().and_then(|sequence| sequence.items().next());
        let command = first.as_ref().unwrap_or(command);
        // Built-in commands share one hash.
        let scripts = command.scripts().filter(|script| !script.is_command());
        known.extend(scripts.take(free).map(|script| (script.source.sha, at + TTL)));
    }

    pub(crate) fn has_any(&self, command: &Command) -> bool {
        command
            .scripts()
            .any(|script| self.0.read().get(&script.source.sha).is_some_and(|until| now() < *until))
    }
}
