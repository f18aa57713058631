//! The common commands of hashes, lists, sets, sorted sets and streams, under their Redis names.

use std::time::Duration;

use bytes::Bytes;

use super::generic::CallReply;
use super::typed_call::{
    boolean, bulk, double, fields, integer, items, nullable, pair, text, unsigned,
};
use crate::calls::Client;
use crate::error::Error;

/// An end of a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ListSide {
    /// The head, at index 0.
    Left,
    /// The tail.
    Right,
}

impl ListSide {
    fn keyword(self) -> &'static str {
        match self {
            ListSide::Left => "LEFT",
            ListSide::Right => "RIGHT",
        }
    }
}

/// An entry of a stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StreamItem {
    /// Milliseconds and a sequence number, such as `1700000000000-0`.
    pub id: String,
    /// The fields with their values, in the order in which they were added.
    pub fields: Vec<(Bytes, Bytes)>,
}

fn stream_item(reply: CallReply) -> Option<StreamItem> {
    pair(reply, text, fields).map(|(id, fields)| StreamItem { id, fields })
}

fn scored(reply: CallReply) -> Option<Vec<(Bytes, f64)>> {
    items(reply, |item| pair(item, bulk, double))
}

fn popped(reply: CallReply) -> Option<Bytes> {
    pair(reply, bulk, bulk).map(|(_key, element)| element)
}

/// Hashes.
///
/// These calls fail as [`Client::set`] does, with `wrong_kind` for a key of another type, and with `command_error`
/// for any other error of the command.
impl Client {
    /// Sets fields. Returns how many are new.
    pub async fn hset(
        &self,
        key: impl AsRef<[u8]>,
        pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<u64, Error> {
        self.typed("HSET", key).pairs(pairs).write(unsigned).await
    }

    /// The value of a field.
    pub async fn hget(
        &self,
        key: impl AsRef<[u8]>,
        field: impl AsRef<[u8]>,
    ) -> Result<Option<Bytes>, Error> {
        self.typed("HGET", key).arg(field).read(|reply| nullable(reply, bulk)).await
    }

    /// The value of each field.
    pub async fn hmget(
        &self,
        key: impl AsRef<[u8]>,
        fields: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<Bytes>>, Error> {
        self.typed("HMGET", key)
            .args(fields)
            .read(|reply| items(reply, |item| nullable(item, bulk)))
            .await
    }

    /// All fields with their values.
    pub async fn hgetall(&self, key: impl AsRef<[u8]>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.typed("HGETALL", key).read(fields).await
    }

    /// Removes fields. Returns how many existed.
    pub async fn hdel(
        &self,
        key: impl AsRef<[u8]>,
        fields: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<u64, Error> {
        self.typed("HDEL", key).args(fields).write(unsigned).await
    }

    /// Adds to an integer field, which starts at 0. Returns the sum.
    pub async fn hincrby(
        &self,
        key: impl AsRef<[u8]>,
        field: impl AsRef<[u8]>,
        delta: i64,
    ) -> Result<i64, Error> {
        self.typed("HINCRBY", key).arg(field).number(delta).write(integer).await
    }

    /// Whether the field exists.
    pub async fn hexists(
        &self,
        key: impl AsRef<[u8]>,
        field: impl AsRef<[u8]>,
    ) -> Result<bool, Error> {
        self.typed("HEXISTS", key).arg(field).read(boolean).await
    }

    /// The number of fields.
    pub async fn hlen(&self, key: impl AsRef<[u8]>) -> Result<u64, Error> {
        self.typed("HLEN", key).read(unsigned).await
    }
}

/// Lists. A negative index counts from the tail, and a range includes both ends.
///
/// These calls fail as [`Client::set`] does, with `wrong_kind` for a key of another type, and with `command_error`
/// for any other error of the command.
impl Client {
    /// Adds elements at the head, one after the other. Returns the new length.
    pub async fn lpush(
        &self,
        key: impl AsRef<[u8]>,
        elements: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<u64, Error> {
        self.typed("LPUSH", key).args(elements).write(unsigned).await
    }

    /// Adds elements at the tail. Returns the new length.
    pub async fn rpush(
        &self,
        key: impl AsRef<[u8]>,
        elements: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<u64, Error> {
        self.typed("RPUSH", key).args(elements).write(unsigned).await
    }

    /// Removes and returns the head.
    pub async fn lpop(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        self.typed("LPOP", key).write(|reply| nullable(reply, bulk)).await
    }

    /// Removes and returns the tail.
    pub async fn rpop(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        self.typed("RPOP", key).write(|reply| nullable(reply, bulk)).await
    }

    /// Removes and returns the head, waiting up to `timeout` for an element. `Duration::MAX` waits forever. Dropping the
    /// future can lose an element, which [`Client::blmove`] avoids.
    pub async fn blpop(
        &self,
        key: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<Option<Bytes>, Error> {
        self.typed("BLPOP", key).block(timeout, popped).await
    }

    /// Removes and returns the tail, waiting up to `timeout` for an element. The notes of [`Client::blpop`] apply.
    pub async fn brpop(
        &self,
        key: impl AsRef<[u8]>,
        timeout: Duration,
    ) -> Result<Option<Bytes>, Error> {
        self.typed("BRPOP", key).block(timeout, popped).await
    }

    /// Moves an element to another list, and returns it.
    pub async fn lmove(
        &self,
        key: impl AsRef<[u8]>,
        destination: impl AsRef<[u8]>,
        from: ListSide,
        to: ListSide,
    ) -> Result<Option<Bytes>, Error> {
        self.typed("LMOVE", key)
            .arg(destination)
            .args([from.keyword(), to.keyword()])
            .write(|reply| nullable(reply, bulk))
            .await
    }

    /// Moves an element to another list, and returns it. Waits up to `timeout` for an element.
    pub async fn blmove(
        &self,
        key: impl AsRef<[u8]>,
        destination: impl AsRef<[u8]>,
        from: ListSide,
        to: ListSide,
        timeout: Duration,
    ) -> Result<Option<Bytes>, Error> {
        self.typed("BLMOVE", key)
            .arg(destination)
            .args([from.keyword(), to.keyword()])
            .block(timeout, bulk)
            .await
    }

    /// The elements from `start` to `stop`.
    pub async fn lrange(
        &self,
        key: impl AsRef<[u8]>,
        start: i64,
        stop: i64,
    ) -> Result<Vec<Bytes>, Error> {
        self.typed("LRANGE", key).number(start).number(stop).read(|reply| items(reply, bulk)).await
    }

    /// Keeps only the elements from `start` to `stop`.
    pub async fn ltrim(&self, key: impl AsRef<[u8]>, start: i64, stop: i64) -> Result<(), Error> {
        self.typed("LTRIM", key)
            .number(start)
            .number(stop)
            .write(|reply| matches!(reply, CallReply::Status(_)).then_some(()))
            .await
    }

    /// Removes up to `count` equal elements: from the tail if it is negative, all if it is 0. Returns how many.
    pub async fn lrem(
        &self,
        key: impl AsRef<[u8]>,
        count: i64,
        element: impl AsRef<[u8]>,
    ) -> Result<u64, Error> {
        self.typed("LREM", key).number(count).arg(element).write(unsigned).await
    }

    /// The number of elements.
    pub async fn llen(&self, key: impl AsRef<[u8]>) -> Result<u64, Error> {
        self.typed("LLEN", key).read(unsigned).await
    }
}

/// Sets.
///
/// These calls fail as [`Client::set`] does, with `wrong_kind` for a key of another type, and with `command_error`
/// for any other error of the command.
impl Client {
    /// Adds members. Returns how many are new.
    pub async fn sadd(
        &self,
        key: impl AsRef<[u8]>,
        members: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<u64, Error> {
        self.typed("SADD", key).args(members).write(unsigned).await
    }

    /// Removes members. Returns how many existed.
    pub async fn srem(
        &self,
        key: impl AsRef<[u8]>,
        members: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<u64, Error> {
        self.typed("SREM", key).args(members).write(unsigned).await
    }

    /// Removes and returns a random member.
    pub async fn spop(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        self.typed("SPOP", key).write(|reply| nullable(reply, bulk)).await
    }

    /// Whether the member exists.
    pub async fn sismember(
        &self,
        key: impl AsRef<[u8]>,
        member: impl AsRef<[u8]>,
    ) -> Result<bool, Error> {
        self.typed("SISMEMBER", key).arg(member).read(boolean).await
    }

    /// All members.
    pub async fn smembers(&self, key: impl AsRef<[u8]>) -> Result<Vec<Bytes>, Error> {
        self.typed("SMEMBERS", key).read(|reply| items(reply, bulk)).await
    }

    /// The number of members.
    pub async fn scard(&self, key: impl AsRef<[u8]>) -> Result<u64, Error> {
        self.typed("SCARD", key).read(unsigned).await
    }
}

/// Sorted sets. A negative rank counts from the highest score, and a range includes both ends.
///
/// These calls fail as [`Client::set`] does, with `wrong_kind` for a key of another type, and with `command_error`
/// for any other error of the command.
impl Client {
    /// Sets the scores of members. Returns how many are new.
    pub async fn zadd(
        &self,
        key: impl AsRef<[u8]>,
        members: impl IntoIterator<Item = (impl AsRef<[u8]>, f64)>,
    ) -> Result<u64, Error> {
        self.typed("ZADD", key)
            .pairs(members.into_iter().map(|(member, score)| (score.to_string(), member)))
            .write(unsigned)
            .await
    }

    /// Adds to a score, which starts at 0. Returns the sum.
    pub async fn zincrby(
        &self,
        key: impl AsRef<[u8]>,
        member: impl AsRef<[u8]>,
        delta: f64,
    ) -> Result<f64, Error> {
        self.typed("ZINCRBY", key).number(delta).arg(member).write(double).await
    }

    /// Removes members. Returns how many existed.
    pub async fn zrem(
        &self,
        key: impl AsRef<[u8]>,
        members: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<u64, Error> {
        self.typed("ZREM", key).args(members).write(unsigned).await
    }

    /// Removes the members with scores from `min` to `max`. Returns how many.
    pub async fn zremrangebyscore(
        &self,
        key: impl AsRef<[u8]>,
        min: f64,
        max: f64,
    ) -> Result<u64, Error> {
        self.typed("ZREMRANGEBYSCORE", key).number(min).number(max).write(unsigned).await
    }

    /// Removes and returns up to `count` members with the lowest scores.
    pub async fn zpopmin(
        &self,
        key: impl AsRef<[u8]>,
        count: u32,
    ) -> Result<Vec<(Bytes, f64)>, Error> {
        self.typed("ZPOPMIN", key).number(count).write(scored).await
    }

    /// Removes and returns up to `count` members with the highest scores.
    pub async fn zpopmax(
        &self,
        key: impl AsRef<[u8]>,
        count: u32,
    ) -> Result<Vec<(Bytes, f64)>, Error> {
        self.typed("ZPOPMAX", key).number(count).write(scored).await
    }

    /// The score of a member.
    pub async fn zscore(
        &self,
        key: impl AsRef<[u8]>,
        member: impl AsRef<[u8]>,
    ) -> Result<Option<f64>, Error> {
        self.typed("ZSCORE", key).arg(member).read(|reply| nullable(reply, double)).await
    }

    /// The rank of a member. The lowest score has rank 0.
    pub async fn zrank(
        &self,
        key: impl AsRef<[u8]>,
        member: impl AsRef<[u8]>,
    ) -> Result<Option<u64>, Error> {
        self.typed("ZRANK", key).arg(member).read(|reply| nullable(reply, unsigned)).await
    }

    /// The members with ranks from `start` to `stop`, and their scores.
    pub async fn zrange(
        &self,
        key: impl AsRef<[u8]>,
        start: i64,
        stop: i64,
    ) -> Result<Vec<(Bytes, f64)>, Error> {
        self.typed("ZRANGE", key).number(start).number(stop).arg("WITHSCORES").read(scored).await
    }

    /// The members with ranks from `start` to `stop`, and their scores. The highest score has rank 0.
    pub async fn zrevrange(
        &self,
        key: impl AsRef<[u8]>,
        start: i64,
        stop: i64,
    ) -> Result<Vec<(Bytes, f64)>, Error> {
        self.typed("ZREVRANGE", key).number(start).number(stop).arg("WITHSCORES").read(scored).await
    }

    /// The first `count` members with scores from `min` to `max`, which may be infinite.
    pub async fn zrangebyscore(
        &self,
        key: impl AsRef<[u8]>,
        min: f64,
        max: f64,
        count: u32,
    ) -> Result<Vec<(Bytes, f64)>, Error> {
        self.typed("ZRANGEBYSCORE", key)
            .number(min)
            .number(max)
            .args(["WITHSCORES", "LIMIT", "0"])
            .number(count)
            .read(scored)
            .await
    }

    /// The number of members.
    pub async fn zcard(&self, key: impl AsRef<[u8]>) -> Result<u64, Error> {
        self.typed("ZCARD", key).read(unsigned).await
    }
}

/// Streams.
///
/// These calls fail as [`Client::set`] does, with `wrong_kind` for a key of another type, and with `command_error`
/// for any other error of the command.
impl Client {
    /// Appends an entry of fields and values. Returns its new id.
    pub async fn xadd(
        &self,
        key: impl AsRef<[u8]>,
        pairs: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> Result<String, Error> {
        self.typed("XADD", key).arg("*").pairs(pairs).write(text).await
    }

    /// The first `count` entries with ids from `start` to `end`. `-` and `+` are the ends of the stream, and `(` before
    /// an id excludes it.
    pub async fn xrange(
        &self,
        key: impl AsRef<[u8]>,
        start: &str,
        end: &str,
        count: u32,
    ) -> Result<Vec<StreamItem>, Error> {
        self.typed("XRANGE", key)
            .args([start, end, "COUNT"])
            .number(count)
            .read(|reply| items(reply, stream_item))
            .await
    }

    /// Removes entries. Returns how many existed.
    pub async fn xdel(
        &self,
        key: impl AsRef<[u8]>,
        ids: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<u64, Error> {
        self.typed("XDEL", key).args(ids).write(unsigned).await
    }

    /// Keeps only the newest `length_max` entries. Returns how many were removed.
    pub async fn xtrim(&self, key: impl AsRef<[u8]>, length_max: u64) -> Result<u64, Error> {
        self.typed("XTRIM", key).arg("MAXLEN").number(length_max).write(unsigned).await
    }

    /// The number of entries.
    pub async fn xlen(&self, key: impl AsRef<[u8]>) -> Result<u64, Error> {
        self.typed("XLEN", key).read(unsigned).await
    }
}
