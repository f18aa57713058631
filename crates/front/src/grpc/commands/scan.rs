//! `Scan`, `Size` and `Flush`.

use bytes::Bytes;
use raftcache_client::pb;
use raftcache_core::types::{Database, Error, KeyScope, Reply, ShardAnswer};
use raftcache_service::{Operation, Response, ScanRequest};

use crate::front_end::Checked;
use crate::grpc::fields::{consistency, request_id};

/// Keys that a scan looks at where its caller does not say, as in Redis.
const SCAN_COUNT_DEFAULT: u32 = 10;

/// Checks a scan; the service knows how many keys it may look at.
pub fn scan(request: pb::ScanRequest) -> Result<Checked, Error> {
    use pb::scan_request::PatternForm;
    let pattern = request.pattern_form.map(|form| match form {
        PatternForm::Pattern(text) => Bytes::from(text),
        PatternForm::PatternBytes(bytes) => bytes,
    });
    let consistency = consistency(request.consistency, request.max_staleness)?;
    let count = if request.count == 0 { SCAN_COUNT_DEFAULT } else { request.count };
    let scan = ScanRequest {
        scope: KeyScope::default(),
        cursor: request.cursor,
        count,
        key_type: None,
        pattern,
        consistency,
    };
    Ok((Operation::Scan(scan), None))
}

pub fn scan_response(response: Response) -> Result<pb::ScanResponse, Error> {
    match response {
        Response::Scanned { cursor, keys } => Ok(pb::ScanResponse { cursor, keys }),
        _ => Err(ShardAnswer::mismatch()),
    }
}

pub fn size(request: pb::SizeRequest) -> Result<Checked, Error> {
    let consistency = consistency(request.consistency, request.max_staleness)?;
    Ok((Operation::Size { scope: KeyScope::default(), consistency }, None))
}

pub fn size_response(response: Response) -> Result<pb::SizeResponse, Error> {
    match response {
        Response::Size(keys) => Ok(pb::SizeResponse { keys }),
        _ => Err(ShardAnswer::mismatch()),
    }
}

pub fn flush(request: pb::FlushRequest) -> Result<Checked, Error> {
    Ok((Operation::flush(Database::ZERO), request_id(request.request_id)?))
}

pub fn flush_response(response: Response) -> Result<pb::FlushResponse, Error> {
    match response {
        Response::Shard(ShardAnswer::Written(Reply::Done)) => Ok(pb::FlushResponse {}),
        _ => Err(ShardAnswer::mismatch()),
    }
}
