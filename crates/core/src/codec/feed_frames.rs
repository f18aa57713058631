//! The peer frames of the change feed.

use bytes::{BufMut, Bytes, BytesMut};

use super::forward_error::{get_error, put_error};
use crate::feed::{FeedReply, FeedRequest, TreeReply, TreeRequest};
use crate::types::Error;
use crate::types::wire::{self, finish, get_u8};

const WHAT: &str = "feed frame";

/// A request to one replica of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FeedCall {
    Read(FeedReadMode, FeedRequest),
    Tree(TreeRequest),
}

/// Which replica answers a read, and when. Tags go over the wire, append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FeedReadMode {
    /// Only the leader, which keeps the shard recording.
    Leader = 0,
    /// Only the leader, which keeps the shard recording, and waits briefly for an entry at the requested point.
    LongPoll = 1,
    /// Any replica. It ignores `FeedRequest::confirm`.
    AnyReplica = 2,
}

/// The answer to the `FeedCall` of the same name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FeedAnswer {
    Read(FeedReply),
    Tree(TreeReply),
}

pub fn encode_call(call: &FeedCall) -> Bytes {
    let mut out = BytesMut::new();
    match call {
        FeedCall::Read(mode, request) => {
            out.put_u8(*mode as u8);
            request.encode(&mut out);
        }
        FeedCall::Tree(request) => {
            out.put_u8(3);
            request.encode(&mut out);
        }
    }
    out.freeze()
}

pub fn decode_call(mut input: Bytes) -> Result<FeedCall, wire::Error> {
    let call = match get_u8(&mut input, WHAT)? {
        0 => FeedCall::Read(FeedReadMode::Leader, FeedRequest::decode(&mut input)?),
        1 => FeedCall::Read(FeedReadMode::LongPoll, FeedRequest::decode(&mut input)?),
        2 => FeedCall::Read(FeedReadMode::AnyReplica, FeedRequest::decode(&mut input)?),
        3 => FeedCall::Tree(TreeRequest::decode(&mut input)?),
        tag => return Err(wire::Error::Tag { what: WHAT, tag: tag.into() }),
    };
    finish(&input, WHAT).map(|()| call)
}

pub fn encode_answer(answer: &Result<FeedAnswer, Error>) -> Bytes {
    let mut out = BytesMut::new();
    match answer {
        Err(error) => {
            out.put_u8(0);
            put_error(&mut out, error);
        }
        Ok(FeedAnswer::Read(reply)) => {
            out.put_u8(1);
            reply.encode(&mut out);
        }
        Ok(FeedAnswer::Tree(reply)) => {
            out.put_u8(2);
            reply.encode(&mut out);
        }
    }
    out.freeze()
}

pub fn decode_answer(mut input: Bytes) -> Result<Result<FeedAnswer, Error>, wire::Error> {
    let answer = match get_u8(&mut input, WHAT)? {
        0 => Err(get_error(&mut input)?),
        1 => Ok(FeedAnswer::Read(FeedReply::decode(&mut input)?)),
        2 => Ok(FeedAnswer::Tree(TreeReply::decode(&mut input)?)),
        tag => return Err(wire::Error::Tag { what: WHAT, tag: tag.into() }),
    };
    finish(&input, WHAT).map(|()| answer)
}
