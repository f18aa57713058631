//! Lists and breaks locks, for gRPC and HTTP.
//!
//! Both need `@admin`, and follow the user's key patterns: a list has the keys that the user may read, and a break needs the
//! access of `Unlock`.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use raftcache_admin_model::{
    BREAK_GRACE_MS_DEFAULT, LOCK_ROWS_MAX, LockBreakPage, LockRow, LocksPage,
};
use raftcache_base::metrics::event_log::OrderOutcome;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::acl::{Access, Denial, OrderRight, Rights};
use raftcache_core::types::commands::{HeldLock, ListLocks};
use raftcache_core::types::database::split_stored_key;
use raftcache_core::types::limits::{KEY_BYTES_MAX, LOCK_TTL_MS_MAX};
use raftcache_core::types::slot::slot_of;
use raftcache_core::types::{Database, Error, SlotSet, Version};
use raftcache_service::Admin;

use crate::access::Sender;
use crate::admin::hot_keys_page::escaped;
use crate::admin::order_event::OrderSummary;
use crate::validate::{self, invalid};

const ROWS_DEFAULT: usize = 100;
/// A page ends after so many bytes of keys and owners. Escaped twice for gRPC, they stay below its default of 4 MiB.
const PAGE_BYTES_MAX: usize = 256 * 1024;

/// The arguments of a list, not validated yet.
pub(crate) struct LockFilter {
    pub(crate) prefix: Bytes,
    pub(crate) database: Option<u64>,
    pub(crate) cursor: Option<String>,
    pub(crate) count: Option<usize>,
}

/// The arguments of a break, not validated yet.
pub(crate) struct LockBreak {
    pub(crate) key: Bytes,
    pub(crate) database: u64,
    /// Spares any other holder.
    pub(crate) token: Option<Version>,
    pub(crate) grace_ms: Option<u64>,
}

fn check(rights: &Rights, right: OrderRight, stored: &[u8], access: Access) -> Result<(), Denial> {
    let (database, key) = split_stored_key(stored);
    rights.check_order_on(right, Some((key, access)))?;
    if database == Database::ZERO { Ok(()) } else { rights.check_as("select", None) }
}

fn within_key_limit(field: &'static str, key: Bytes) -> Result<Bytes, Error> {
    match key.len() {
        ..=KEY_BYTES_MAX => Ok(key),
        len => Err(invalid(field, format!("has {len} bytes; at most {KEY_BYTES_MAX} are allowed"))),
    }
}

fn row(lock: &HeldLock, shows_owner: bool) -> LockRow {
    let (database, key) = split_stored_key(&lock.key);
    LockRow {
        key: escaped(key),
        key_base64: BASE64_STANDARD.encode(key),
        database: database.number(),
        owner: shows_owner.then(|| escaped(&lock.owner)),
        token: lock.token.0.to_string(),
        ttl_ms: lock.ttl_ms,
    }
}

/// A cursor names the last lock that its user has seen, and so gives no other key away.
fn cursor_after(row: &LockRow) -> String {
    format!("{}:{}", row.database, row.key_base64)
}

fn key_of_cursor(cursor: &str) -> Result<Bytes, Error> {
    let parts = cursor.split_once(':').and_then(|(database, key)| {
        Some((Database::new(database.parse::<u8>().ok()?)?, BASE64_STANDARD.decode(key).ok()?))
    });
    let (database, key) = parts.ok_or_else(|| invalid("cursor", "is not from an earlier page"))?;
    Ok(database.stored_key(within_key_limit("cursor", key.into())?))
}

impl LockFilter {
    pub(crate) async fn page(
        self,
        sender: Sender<'_>,
        admin: &dyn Admin,
        deadline: Instant,
    ) -> Result<LocksPage, Error> {
        let user = sender
            .authorize(admin.auth(), |rights| rights.check_order(OrderRight::LIST_LOCKS))
            .await?;
        let may = |right, lock: &HeldLock, access| {
            user.as_ref().is_none_or(|user| check(user.rights(), right, &lock.key, access).is_ok())
        };
        let count = self.count.unwrap_or(ROWS_DEFAULT);
        if !(1..=LOCK_ROWS_MAX).contains(&count) {
            return Err(invalid("count", format!("is {count}; 1 to {LOCK_ROWS_MAX} are allowed")));
        }
        let mut list = ListLocks {
            slots: SlotSet::all(),
            database: self.database.map(validate::database).transpose()?,
            prefix: within_key_limit("prefix", self.prefix)?,
            after: self.cursor.as_deref().map(key_of_cursor).transpose()?,
            count: ListLocks::COUNT_MAX,
        };
        let (mut page, mut bytes) = (LocksPage::default(), 0);
        loop {
            let mut locks = admin.list_locks(&list, deadline).await?;
            for lock in locks.iter().filter(|lock| may(OrderRight::LIST_LOCKS, lock, Access::READ))
            {
                if page.locks.len() == count || bytes >= PAGE_BYTES_MAX {
                    page.cursor = page.locks.last().map(cursor_after);
                    return Ok(page);
                }
                bytes += lock.key.len() + lock.owner.len();
                page.locks.push(row(lock, may(OrderRight::BREAK_LOCK, lock, Access::BOTH)));
            }
            if !list.is_full(&locks) {
                return Ok(page);
            }
            list.after = locks.pop().map(|lock| lock.key);
        }
    }
}

impl LockBreak {
    /// Checks the sender's rights, and logs the order with its user.
    pub(crate) async fn perform(
        self,
        sender: Sender<'_>,
        admin: &dyn Admin,
        deadline: Instant,
    ) -> Result<LockBreakPage, Error> {
        let database = validate::database(self.database)?;
        let key = within_key_limit("key", self.key)?;
        let grace_ms = self.grace_ms.unwrap_or(BREAK_GRACE_MS_DEFAULT);
        if grace_ms > LOCK_TTL_MS_MAX {
            let problem = format!("is {grace_ms}; at most {LOCK_TTL_MS_MAX} are allowed");
            return Err(invalid("grace_ms", problem));
        }
        let stored = database.stored_key(key.clone());
        let under = self.token.map(|token| format!(" with token {}", token.0)).unwrap_or_default();
        // Without the key, which not every reader of the events may see.
        let summary = format!("break a lock of database {database}{under}");
        let line = format!("{summary}: {}", escaped(&key));
        let may_break =
            |rights: &Rights| check(rights, OrderRight::BREAK_LOCK, &stored, Access::BOTH);
        let (origin, _) = sender.audit_if(admin.auth(), may_break, line).await?;
        let event = origin.begin(OrderSummary::new(summary));
        // A key is the first of those that it is a prefix of.
        let list = ListLocks {
            slots: SlotSet::from_iter([slot_of(&key)]),
            database: Some(database),
            prefix: key,
            after: None,
            count: 1,
        };
        let done = async {
            let found = admin.list_locks(&list, deadline).await?.pop();
            let Some(lock) = found.filter(|lock| lock.key == stored) else {
                return Ok(LockBreakPage { broken: false, lock: None });
            };
            let found = Some(row(&lock, true));
            let broken = self.token.is_none_or(|token| token == lock.token)
                && admin.break_lock(lock, grace_ms, deadline).await?;
            Ok::<_, Error>(LockBreakPage { broken, lock: found })
        };
        event.end_with(done.await, |page: &LockBreakPage| {
            let why = if page.lock.is_some() { "its holder has changed" } else { "it is not held" };
            (!page.broken).then(|| (OrderOutcome::Rejected, why.to_owned()))
        })
    }
}
