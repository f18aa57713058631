//! Converts between the messages of `cache.AdminService` and the types of the node.

use raftcache_client::pb;
use raftcache_core::cluster::machine::alarms::Alarm;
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
