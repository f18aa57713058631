//! The record of a cluster's first command.

use bytes::Bytes;

use super::{at_most, id, id_bytes, number, optional_level, optional_level_field, proto, settings};
use crate::cluster::machine::{Form, Founder};
use crate::cluster::pop_delivery::PopDelivery;
use crate::cluster::table::{LinearizableReads, OnMajorityLoss};
use crate::cluster::table_record;
use crate::types::limits::CONTROLLER_REPLICAS_MAX;
use crate::types::wire::Error;
use crate::types::{Level, NodeId};

pub(super) fn form_message(form: &Form) -> proto::Form {
    let founder = |founder: &Founder| proto::Founder {
        node: founder.node.0,
        store_id: id_bytes(founder.store_id),
    };
    proto::Form {
        cluster_id: id_bytes(form.cluster_id),
        founders: form.founders.iter().map(founder).collect(),
        nodes_min: form.nodes_min.into(),
        shards: form.shards.into(),
        replicas: form.replicas.into(),
        bytes_max: form.bytes_max,
        lease_reads: form.reads == LinearizableReads::Lease,
        wait_on_majority_loss: form.on_majority_loss == OnMajorityLoss::Wait,
        pops_at_least_once: form.level.has_pop_notices()
            && form.pop_delivery == PopDelivery::AtLeastOnce,
        seed: form.seed,
        level: optional_level_field(form.level),
        eviction: match form.level == Level::ONE || form.eviction == Default::default() {
            true => Bytes::new(),
            false => table_record::encode(&form.eviction, None),
        },
    }
}

pub(super) fn form(message: &proto::Form) -> Result<Form, Error> {
    at_most(CONTROLLER_REPLICAS_MAX, &message.founders, "founders")?;
    let founder = |founder: &proto::Founder| {
        Ok(Founder { node: NodeId(founder.node), store_id: id(&founder.store_id)? })
    };
    let level = optional_level(message.level)?;
    Ok(Form {
        cluster_id: id(&message.cluster_id)?,
        founders: message.founders.iter().map(founder).collect::<Result<_, Error>>()?,
        nodes_min: number(message.nodes_min, "nodes_min")?,
        shards: number(message.shards, "shards")?,
        replicas: number(message.replicas, "replicas")?,
        bytes_max: message.bytes_max,
        reads: match message.lease_reads {
            true => LinearizableReads::Lease,
            false => LinearizableReads::Quorum,
        },
        on_majority_loss: match message.wait_on_majority_loss {
            true => OnMajorityLoss::Wait,
            false => OnMajorityLoss::Empty,
        },
        pop_delivery: match message.pops_at_least_once && level.has_pop_notices() {
            true => PopDelivery::AtLeastOnce,
            false => PopDelivery::AtMostOnce,
        },
        seed: message.seed,
        level,
        eviction: match message.level <= 1 || message.eviction.is_empty() {
            true => Default::default(),
            false => settings(&message.eviction)?,
        },
    })
}
