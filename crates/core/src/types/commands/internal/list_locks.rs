//! The query that lists locks for operators, and its answer.

use bytes::{BufMut, Bytes, BytesMut};

use crate::types::commands::body::{CommandBody, OVERHEAD_BYTES};
use crate::types::commands::fields::{get_bounded, get_count, get_key, put_bounded, put_key};
use crate::types::database::split_stored_key;
use crate::types::limits::{KEY_BYTES_MAX, LOCK_OWNER_BYTES_MAX, SCAN_BYTES_MAX};
use crate::types::wire::{self, get_u8, get_varint, put_varint};
use crate::types::{Database, SlotSet, Version};

const WHAT: &str = "lock list";
/// Encoded in place of a database.
const ALL_DATABASES: u8 = u8::MAX;

/// One page of the held locks, in the order of their databases and keys. Only nodes send it, and no log holds it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ListLocks {
    /// Refused unless the group owns all of these slots.
    pub slots: SlotSet,
    /// `None` for all databases.
    pub database: Option<Database>,
    /// The start of the listed keys, as clients name them. At most `KEY_BYTES_MAX` bytes.
    pub prefix: Bytes,
    /// The stored key at which the previous page ended.
    pub after: Option<Bytes>,
    /// At most `COUNT_MAX`.
    pub count: usize,
}

/// A lock with its holder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HeldLock {
    /// The stored key.
    pub key: Bytes,
    pub owner: Bytes,
    pub token: Version,
    /// The time left, by the leader's clock.
    pub ttl_ms: u64,
}

impl ListLocks {
    pub const COUNT_MAX: usize = 1024;

    /// Whether the database, the prefix and `after` let a stored key through.
    pub fn matches(&self, stored: &[u8]) -> bool {
        let (database, key) = split_stored_key(stored);
        self.database.is_none_or(|wanted| wanted == database)
            && key.starts_with(&self.prefix)
            && self.after.as_ref().is_none_or(|after| split_stored_key(after) < (database, key))
    }

    /// Sorts `locks`, and keeps those of the first page. The page of several shards' pages is the page of all their locks.
    pub fn keep_page<T>(&self, locks: &mut Vec<T>, stored_key: impl Fn(&T) -> &[u8]) {
        let order =
            |a: &T, b: &T| split_stored_key(stored_key(a)).cmp(&split_stored_key(stored_key(b)));
        if locks.len() > self.count {
            locks.select_nth_unstable_by(self.count, order);
            locks.truncate(self.count);
        }
        locks.sort_unstable_by(order);
        let mut bytes = 0;
        locks.retain(|lock| {
            let has_room = bytes < SCAN_BYTES_MAX;
            bytes += stored_key(lock).len();
            has_room
        });
    }

    /// Whether further locks may follow this page.
    pub fn is_full(&self, page: &[HeldLock]) -> bool {
        page.len() >= self.count
            || page.iter().map(|lock| lock.key.len()).sum::<usize>() >= SCAN_BYTES_MAX
    }
}

impl CommandBody for ListLocks {
    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn value_bytes(&self) -> usize {
        self.prefix.len() + self.after.as_ref().map_or(0, Bytes::len)
    }

    fn encoded_bytes(&self) -> usize {
        OVERHEAD_BYTES + self.slots.encoded_bytes() + self.value_bytes()
    }

    fn encode(&self, out: &mut BytesMut) {
        self.slots.encode(out);
        out.put_u8(self.database.map_or(ALL_DATABASES, Database::number));
        put_bounded(out, &self.prefix, KEY_BYTES_MAX);
        out.put_u8(self.after.is_some().into());
        if let Some(after) = &self.after {
            put_key(out, after);
        }
        put_varint(out, self.count as u64);
    }

    fn decode(input: &mut Bytes) -> Result<Self, wire::Error> {
        Ok(ListLocks {
            slots: SlotSet::decode(input)?,
            database: match get_u8(input, WHAT)? {
                ALL_DATABASES => None,
                number => Some(Database::new(number).ok_or(wire::Error::Malformed { what: WHAT })?),
            },
            prefix: get_bounded(input, WHAT, KEY_BYTES_MAX)?,
            after: match get_u8(input, WHAT)? {
                0 => None,
                1 => Some(get_key(input)?),
                tag => return Err(wire::Error::Tag { what: WHAT, tag: tag.into() }),
            },
            count: get_count(input, WHAT, ListLocks::COUNT_MAX)?,
        })
    }
}

impl HeldLock {
    /// Most encoded bytes besides the key and the owner: two lengths and two numbers.
    pub const OVERHEAD_BYTES: usize = 4 + 1 + 10 + 10;

    pub(in crate::types) fn encode_all(locks: &[HeldLock], out: &mut BytesMut) {
        put_varint(out, locks.len() as u64);
        for lock in locks {
            put_key(out, &lock.key);
            put_bounded(out, &lock.owner, LOCK_OWNER_BYTES_MAX);
            put_varint(out, lock.token.0);
            put_varint(out, lock.ttl_ms);
        }
    }

    pub(in crate::types) fn decode_all(input: &mut Bytes) -> Result<Vec<HeldLock>, wire::Error> {
        let count = get_count(input, WHAT, ListLocks::COUNT_MAX)?;
        let decode = |_| {
            Ok(HeldLock {
                key: get_key(input)?,
                owner: get_bounded(input, WHAT, LOCK_OWNER_BYTES_MAX)?,
                token: Version(get_varint(input, WHAT)?),
                ttl_ms: get_varint(input, WHAT)?,
            })
        };
        (0..count).map(decode).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lock(database: u8, key: Vec<u8>) -> HeldLock {
        let key = Database::new(database).unwrap().stored_key(key.into());
        HeldLock { key, owner: "me".into(), token: Version(u64::MAX), ttl_ms: 9 }
    }

    fn query(count: usize) -> ListLocks {
        let slots = SlotSet::all();
        ListLocks { slots, database: None, prefix: Bytes::new(), after: None, count }
    }

    #[test]
    fn the_pages_of_several_shards_list_each_lock_once_and_in_order() {
        // Only the bytes bound the pages of long keys.
        for (count, key_bytes) in [(1, 2), (7, 2), (ListLocks::COUNT_MAX, KEY_BYTES_MAX)] {
            let of = |at: u8| lock(at / 100, vec![at; key_bytes]);
            let all = Vec::from_iter((0..250).map(of));
            let (mut query, mut listed) = (query(count), Vec::new());
            loop {
                let mut page = Vec::new();
                for shard in [&all[200..], &all[..10], &all[10..200]] {
                    let matching = shard.iter().rev().filter(|lock| query.matches(&lock.key));
                    let mut of_shard = Vec::from_iter(matching.cloned());
                    query.keep_page(&mut of_shard, |lock| &lock.key);
                    page.extend(of_shard);
                }
                query.keep_page(&mut page, |lock| &lock.key);
                assert!(page.len() <= count.min(SCAN_BYTES_MAX / key_bytes + 1));
                listed.extend_from_slice(&page);
                if !query.is_full(&page) {
                    break;
                }
                query.after = page.pop().map(|lock| lock.key);
            }
            assert!(listed == all, "{count} locks a page");
        }
    }

    #[test]
    fn a_query_and_its_answer_survive_their_encoding() {
        let locks = [lock(0, Vec::new()), lock(15, vec![0xff; KEY_BYTES_MAX])];
        let (database, after) = (Database::new(15), Some(locks[1].key.clone()));
        for query in [query(1), ListLocks { database, after, prefix: "p".into(), ..query(1024) }] {
            let mut out = BytesMut::new();
            query.encode(&mut out);
            assert!(out.len() < query.encoded_bytes());
            HeldLock::encode_all(&locks, &mut out);
            let mut input = out.freeze();
            assert_eq!(ListLocks::decode(&mut input).unwrap(), query);
            assert_eq!(HeldLock::decode_all(&mut input).unwrap(), locks);
            assert!(input.is_empty());
        }
    }
}
