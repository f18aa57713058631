//! Runs the scripts of one entry within the memory that the node grants them, and then bounds what their interpreter
//! keeps (INV-8). `raftcache_base::script_memory` describes the grants.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use bytes::Bytes;
use raftcache_base::metrics::time_ledger::TimeLedger;
use raftcache_base::runtime::clock::now;
use raftcache_base::runtime::task::AFTER_BLOCKING;
use raftcache_base::script_memory::{GrantAnswer, IdleBytes, MemoryGrant, ScriptMemory};
use raftcache_base::trace::nanos;
use raftcache_core::types::script::{Abort, Halted, Interpreter, Invocation, ScriptHost};
use raftcache_core::types::{Command, RespValue};
use raftcache_script::LuaVm;

use crate::runtime::interpreter_seed;

/// A script may need its memory limit twice: for its heap, and for a copy such as a command's arguments.
const COPIES: usize = 2;
/// What an argument takes beside its bytes, in the heap or in a command.
const ARGUMENT_BYTES: usize = 48;
/// After a heap of this size, its memory is returned to the system at once.
const LARGE_HEAP_BYTES: usize = 8 << 20;
/// A fingerprint covers so many arguments, and so many bytes of each.
const FINGERPRINT_ARGUMENTS: usize = 64;
const FINGERPRINT_BYTES: usize = 256;

/// An interpreter between two entries.
pub(crate) struct IdleVm {
    vm: LuaVm,
    reserved: Option<IdleBytes>,
}

impl Default for IdleVm {
    fn default() -> Self {
        IdleVm { vm: LuaVm::with_seed(interpreter_seed()), reserved: None }
    }
}

/// An interpreter during one entry.
pub(crate) struct GrantedVm<'a> {
    idle: IdleVm,
    memory: &'a Arc<ScriptMemory>,
    ledger: &'a TimeLedger,
    grant: Option<MemoryGrant>,
    /// The size for which a large `grant` was asked.
    asked_bytes: usize,
    request: RequestMemory,
}

/// The memory of the current request.
#[derive(Default)]
struct RequestMemory {
    /// Its `limits.script_memory_max`.
    configured_bytes: usize,
    /// What the grant has left for it.
    left_bytes: usize,
    /// A later run can get more.
    is_provisional: bool,
    /// The reply limit of its first script. That of a later script is lower by the replies so far.
    first_reply_bytes_max: Option<usize>,
}

impl<'a> GrantedVm<'a> {
    pub(crate) fn new(idle: IdleVm, memory: &'a Arc<ScriptMemory>, ledger: &'a TimeLedger) -> Self {
        GrantedVm {
            idle,
            memory,
            ledger,
            grant: None,
            asked_bytes: 0,
            request: RequestMemory::default(),
        }
    }

    /// Ends the entry. An interpreter that the node has no room for loses its heap and its compiled scripts.
    pub(crate) fn into_idle(self) -> IdleVm {
        let IdleVm { mut vm, reserved } = self.idle;
        // An interpreter may take the place of its small grant. A large one lasts until its memory is free.
        let large_grant = self.grant.filter(MemoryGrant::is_large);
        let peak_bytes = vm.take_peak_bytes();
        if vm.has_grown() {
            vm.collect();
        }
        let reserved = self.memory.keep_idle(vm.heap_bytes(), reserved).or_else(|| {
            vm.collect();
            self.memory.keep_idle(vm.heap_bytes(), None)
        });
        if reserved.is_none() {
            vm.clear();
        }
        if peak_bytes >= LARGE_HEAP_BYTES {
            AFTER_BLOCKING.get().into_iter().for_each(|purge| purge());
            if let Some(grant) = &large_grant {
                grant.on_freed(COPIES * peak_bytes);
            }
        }
        IdleVm { vm, reserved }
    }

    /// The entry's grant, which may become a large one of `bytes`. `None` if `command` waits for that.
    fn grant_for(&mut self, command: &Command, bytes: usize) -> Option<&MemoryGrant> {
        if self.asked_bytes < bytes {
            self.grant.take_if(|grant| grant.is_large());
            self.asked_bytes = 0;
            match self.memory.large_grant(bytes, || fingerprint(command)) {
                GrantAnswer::Granted(grant) => {
                    self.grant = Some(grant);
                    self.asked_bytes = bytes;
                }
                GrantAnswer::TrySmall => {}
                GrantAnswer::Wait => return None,
            }
        } else if let Some(grant) = &self.grant {
            grant.on_shared(|| fingerprint(command));
        }
        Some(self.grant.get_or_insert_with(|| self.memory.small_grant()))
    }

    /// Under a provisional grant, everything counts: also the arguments, the compiler, the commands and the reply.
    fn run_provisionally(
        &mut self,
        invocation: Invocation<'_>,
        host: &mut dyn ScriptHost,
    ) -> Result<RespValue, Abort> {
        let vm = &mut self.idle.vm;
        let request = &mut self.request;
        let first_max = *request.first_reply_bytes_max.get_or_insert(invocation.reply_bytes_max);
        let held_bytes = first_max.saturating_sub(invocation.reply_bytes_max)
            + bytes_of(invocation.keys)
            + bytes_of(invocation.args);
        let room_bytes = request.left_bytes.saturating_sub(held_bytes);
        if room_bytes <= vm.compiler_bytes(invocation.source) {
            return Err(Abort::Memory);
        }
        let reply_bytes_max = invocation.reply_bytes_max.min(room_bytes / COPIES);
        let mut host = MeteredHost { host, left_bytes: &mut request.left_bytes };
        match vm.run_within(Invocation { reply_bytes_max, ..invocation }, room_bytes, &mut host) {
            Err(Abort::Halted) if request.left_bytes == 0 => Err(Abort::Memory),
            Err(Abort::ReplySize) if reply_bytes_max < invocation.reply_bytes_max => {
                Err(Abort::Memory)
            }
            result => result,
        }
    }
}

impl Interpreter for GrantedVm<'_> {
    fn run(
        &mut self,
        invocation: Invocation<'_>,
        host: &mut dyn ScriptHost,
    ) -> Result<RespValue, Abort> {
        // Other limits of the libraries follow the setting, and must not depend on the grant.
        let invocation =
            Invocation { memory_bytes_max: self.request.configured_bytes, ..invocation };
        let began = now();
        let result = match self.request.is_provisional {
            true => self.run_provisionally(invocation, host),
            false => self.idle.vm.run_within(invocation, self.request.left_bytes, host),
        };
        let ended = now();
        self.ledger.add_script(ended, &invocation, nanos(began, ended));
        result
    }

    fn grant_memory(&mut self, command: &Command, bytes_max: usize) -> usize {
        let wanted_bytes = bytes_max.saturating_mul(COPIES);
        let grant = self.grant_for(command, wanted_bytes);
        let left_bytes = grant.map_or(0, MemoryGrant::bytes);
        let is_provisional = left_bytes < wanted_bytes && !grant.is_some_and(MemoryGrant::is_large);
        self.request = RequestMemory {
            configured_bytes: bytes_max,
            left_bytes,
            is_provisional,
            first_reply_bytes_max: None,
        };
        bytes_max.min(left_bytes)
    }

    fn begin_pass(&mut self) {
        self.idle.vm.begin_pass();
    }

    fn end_pass(&mut self, is_kept: bool) {
        self.idle.vm.end_pass(is_kept);
    }

    fn postpone(&mut self, command: &Command) -> bool {
        if self.request.is_provisional {
            self.memory.add_waiting(fingerprint(command));
        }
        self.request.is_provisional
    }
}

/// Charges the arguments of each command, because a write keeps them until its entry is applied.
struct MeteredHost<'a> {
    host: &'a mut dyn ScriptHost,
    /// At 0 the script is halted.
    left_bytes: &'a mut usize,
}

impl ScriptHost for MeteredHost<'_> {
    fn call(&mut self, args: &[Bytes], read_only: bool) -> Result<RespValue, Halted> {
        *self.left_bytes = self.left_bytes.saturating_sub(bytes_of(args));
        if *self.left_bytes == 0 { Err(Halted) } else { self.host.call(args, read_only) }
    }

    fn check_rights(&self, args: &[Bytes]) -> RespValue {
        self.host.check_rights(args)
    }

    fn poll(&mut self) -> Result<(), Halted> {
        self.host.poll()
    }
}

fn bytes_of(args: &[Bytes]) -> usize {
    args.iter().map(|arg| ARGUMENT_BYTES + arg.len()).sum()
}

/// Recognises the retry of a request. Requests that share a fingerprint only share their turn.
fn fingerprint(command: &Command) -> u64 {
    let mut hasher = DefaultHasher::new();
    let args = command.scripts().flat_map(|script| &script.args);
    for arg in args.take(FINGERPRINT_ARGUMENTS) {
        (arg.len(), &arg[..arg.len().min(FINGERPRINT_BYTES)]).hash(&mut hasher);
    }
    command.scripts().for_each(|script| script.source.sha.hash(&mut hasher));
    hasher.finish()
}
