//! `Call`: any Redis data command.

use bytes::Bytes;
use raftcache_client::pb;
use raftcache_client::pb::call_reply::{Kind, List, Pair, Pairs, Verbatim};
use raftcache_core::types::{Database, Error, RespValue};

use crate::generic_call::GenericCall;
use crate::grpc::fields::{consistency, request_id};
use crate::validate::invalid;

pub fn check(request: pb::CallRequest) -> Result<GenericCall, Error> {
    let args = match (request.args.is_empty(), request.args_bytes.is_empty()) {
        (false, false) => return Err(invalid("args", "is given twice, as args and args_bytes")),
        (false, true) => request.args.into_iter().map(Bytes::from).collect(),
        (true, _) => request.args_bytes,
    };
    Ok(GenericCall {
        args,
        request_id: request_id(request.request_id)?,
        consistency: consistency(request.consistency, request.max_staleness)?,
        database: Database::ZERO,
    })
}

pub fn response(reply: RespValue) -> pb::CallResponse {
    pb::CallResponse { reply: Some(message(reply)) }
}

fn message(reply: RespValue) -> pb::CallReply {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let list = |items: Vec<RespValue>| List { items: items.into_iter().map(message).collect() };
    let pair = |(key, value): (RespValue, RespValue)| Pair {
        key: Some(message(key)),
        value: Some(message(value)),
    };
    let kind = match reply {
        RespValue::Simple(status) => Kind::Status(status.to_owned()),
        RespValue::Status(status) => Kind::Status(text(&status)),
        RespValue::Error(error) => Kind::Error(error.into()),
        RespValue::Integer(number) => Kind::Integer(number),
        RespValue::Bulk(bytes) => match String::from_utf8(Vec::from(bytes)) {
            Ok(value) => Kind::Value(value),
            Err(error) => Kind::ValueBytes(error.into_bytes().into()),
        },
        RespValue::Null | RespValue::NullArray => Kind::NullValue(true),
        RespValue::Double(number) => Kind::DoubleValue(number),
        RespValue::BigNumber(digits) => Kind::BigNumber(text(&digits)),
        RespValue::Bool(truth) => Kind::BoolValue(truth),
        RespValue::Array(items) => Kind::Array(list(items)),
        RespValue::Set(items) => Kind::Set(list(items)),
        RespValue::Push(items) => Kind::Push(list(items)),
        RespValue::ByProtocol(forms) => return message(forms.resp3),
        RespValue::Flat(flat) => return message(flat.expand()),
        RespValue::Map(pairs) | RespValue::NestedMap(pairs) => {
            Kind::Map(Pairs { pairs: pairs.into_iter().map(pair).collect() })
        }
        RespValue::Verbatim(format, body) => {
            Kind::Verbatim(Verbatim { format: text(&format), text: text(&body) })
        }
    };
    pb::CallReply { kind: Some(kind) }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;
    use raftcache_core::types::{FlatBuilder, FlatShape};

    use super::*;
    use crate::generic_call::NESTING_MAX;

    #[test]
    fn collections_have_the_shapes_of_resp3() {
        let mut flat = FlatBuilder::new(FlatShape::Pairs);
        flat.bulk(b"m");
        flat.double(0.1);
        let pairs = RespValue::array_of_pairs([(RespValue::text("m"), RespValue::Double(0.1))]);
        assert_eq!(
            message(RespValue::NestedMap(vec![(RespValue::OK, flat.finish())])),
            message(RespValue::Map(vec![(RespValue::OK, pairs)]))
        );
    }

    #[test]
    fn the_deepest_reply_can_be_decoded() {
        let nest = |inner, _| RespValue::Map(vec![(RespValue::Null, inner)]);
        let deepest = response((0..NESTING_MAX).fold(RespValue::verbatim("a".to_owned()), nest));
        assert_eq!(pb::CallResponse::decode(&deepest.encode_to_vec()[..]).unwrap(), deepest);
    }
}
