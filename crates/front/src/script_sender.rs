//! Names the client in the scripts of a request. Only the coordinator learns whether one flushes, and writes the audit log.

use std::net::IpAddr;

use bytes::Bytes;
use raftcache_base::auth::{DEFAULT_USER, User};
use raftcache_core::types::commands::ScriptSender;
use raftcache_core::types::{Command, Script, ShardOp, TransactionStep, Write};
use raftcache_service::{Execute, Operation};

use crate::socket::activity::Activity;

/// A flush in a transaction is a script too.
#[inline]
pub(crate) fn name_script_sender(
    operation: &mut Operation,
    service: &dyn Execute,
    user: Option<&User>,
    activity: Option<&Activity>,
) {
    let name = |script: &mut Script| script.sender = sender(service, user, activity);
    match operation {
        Operation::Shard(ShardOp::Write(Write { command: Command::Script(script), .. })) => {
            name(script)
        }
        // A plain pipeline has a script only as its single step.
        Operation::Multi(multi) if !multi.is_pipeline() || multi.steps.len() == 1 => {
            for step in &mut multi.steps {
                if let TransactionStep::Write(Command::Script(script)) = step {
                    name(script);
                }
            }
        }
        _ => {}
    }
}

#[inline(never)]
fn sender(
    service: &dyn Execute,
    user: Option<&User>,
    activity: Option<&Activity>,
) -> Option<ScriptSender> {
    let address = activity?.client.address.get()?;
    let ip = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    };
    service.table().level.has_script_senders().then(|| ScriptSender {
        user: user.map_or(Bytes::from_static(DEFAULT_USER.as_bytes()), User::shared_name),
        ip: ip.to_bits(),
        port: address.port(),
    })
}
