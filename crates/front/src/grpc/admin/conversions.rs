//! Converts between the messages of `cache.AdminService` and the types of the node.

use raftcache_admin_model::{Change, NodeOrder};
use raftcache_client::pb;
use raftcache_core::cluster::machine::alarms::Alarm;
use raftcache_core::types::Error;
use raftcache_core::types::validate::invalid;
use raftcache_service::follow::SourceAccess;

use crate::admin::follow_page::FollowStartOrder;

pub(super) fn start_order(given: pb::FollowStartRequest) -> FollowStartOrder {
    let pb::FollowStartRequest { tls, cacert, tls_server_name, user, .. } = given;
    let [cert, key, password] =
        [given.cert, given.key, given.password].map(|text| text.map(Into::into));
    FollowStartOrder {
        from: given.from,
        rate: given.rate,
        replace_keys: given.replace_keys,
        accept_data_loss: given.accept_data_loss,
        source: SourceAccess { tls, cacert, cert, key, tls_server_name, user, password },
    }
}

pub(super) fn alarm(alarm: &Alarm) -> pb::Alarm {
    let replicas = alarm
        .replicas
        .iter()
        .map(|replica| pb::AlarmReplica { replica_id: replica.replica.0, node_id: replica.node.0 });
    pb::Alarm {
        id: alarm.id,
        kind: alarm.kind.tag().into(),
        shard_id: alarm.shard.0.into(),
        generation_before: alarm.generation_before.0,
        generation: alarm.generation.0,
        replicas: replicas.collect(),
        first_unix_ms: alarm.first_unix_ms,
        last_unix_ms: alarm.last_unix_ms,
        count: alarm.count,
        text: alarm.to_string(),
    }
}

pub(super) fn node_order(message: &pb::NodeChangeRequest) -> Result<NodeOrder, Error> {
    use pb::node_change_request::Change as Wire;
    let change = match message.change() {
        Wire::Drain => Change::Drain,
        Wire::Join => Change::Join,
        Wire::Maintenance => Change::Maintenance,
        Wire::Remove => Change::Remove,
        Wire::Replace => Change::Replace,
        Wire::Unspecified => {
            return Err(invalid("change", "is missing, or not known to this node"));
        }
    };
    let (node, dry_run) = (message.node_id, message.dry_run);
    Ok(NodeOrder { node, change, accept_data_loss: message.accept_data_loss, dry_run })
}
