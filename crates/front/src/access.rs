//! The user of a gRPC or HTTP request, and what each RPC and route needs of it.

use std::fmt::Debug;
use std::sync::Arc;

use raftcache_base::auth::{Authenticator, Credentials, DEFAULT_USER, User};
use raftcache_base::metrics::denials::Requester;
use raftcache_base::metrics::event_log::EventLog;
use raftcache_core::acl::{Access, CopyRight, Denial, OrderRight, Rights};
use raftcache_core::types::Error;

use crate::admin::order_event::OrderOrigin;
use crate::socket::activity::Activity;

/// Most characters of an order in the log.
const AUDITED_CHARS_MAX: usize = 1024;

/// Who may call an RPC or a route.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Category {
    /// Everybody. Only a user gets more than the status.
    Probe,
    /// Every user.
    Connection,
    /// Every user; each operation is then checked as its Redis command.
    Data,
    /// A user who may run `INFO`, or give orders.
    Monitor,
    /// A user who may run `INFO`, or give orders. With `auth.open_metrics`, everybody.
    Metrics,
    /// A user with `@admin`, and with this right.
    Admin(OrderRight),
    /// A user who reads all keys, with `@admin` or this right.
    Copy(CopyRight),
    /// A user who may run `INFO` or give orders, or who takes backups and must find the leaders.
    Topology,
}

impl Category {
    /// For what has no category: it fails closed.
    pub const UNLISTED: Category = Category::Admin(OrderRight::RECOVER.on_all_keys(Access::BOTH));
    pub const OPERATE: Category = Category::Admin(OrderRight::OPERATE);
    pub const RECOVER: Category = Category::Admin(OrderRight::RECOVER);
    pub const CONFIGURE: Category = Category::Admin(OrderRight::CONFIGURE);
    pub const RESTORE: Category = Category::Admin(OrderRight::RESTORE);
    /// A follower cluster replaces its keys with those of its source.
    pub const FOLLOW: Category = Category::Admin(OrderRight::OPERATE.on_all_keys(Access::WRITE));
    /// For a `follow start` that may delete keys.
    pub const FOLLOW_WITH_LOSS: Category =
        Category::Admin(OrderRight::RECOVER.on_all_keys(Access::WRITE));
    /// For lists of the keys and commands that other clients use.
    pub const OBSERVE: Category = Category::reading_all(&["monitor"]);

    /// For an admin call that reads all keys, as these Redis commands do.
    pub const fn reading_all(twins: &'static [&'static str]) -> Category {
        Category::Admin(OrderRight::like(twins).on_all_keys(Access::READ))
    }

    pub(crate) fn check(self, rights: &Rights) -> Result<(), Denial> {
        match self {
            Category::Probe | Category::Connection | Category::Data => Ok(()),
            Category::Monitor | Category::Metrics => rights
                .check_order(OrderRight::like(&["info"]))
                .or_else(|_| rights.check_as("info", None)),
            Category::Admin(right) => rights.check_order(right),
            Category::Copy(right) if rights.names(right) => Ok(()),
            Category::Copy(_) => Category::reading_all(&["sync", "psync"]).check(rights),
            Category::Topology if rights.names(CopyRight::Backup) => Ok(()),
            Category::Topology => Category::Monitor.check(rights),
        }
    }
}

/// The sender of a request.
#[derive(Clone, Copy, Default)]
pub struct Sender<'a> {
    /// The header `authorization`; empty if there is none.
    pub authorization: &'a [u8],
    pub activity: Option<&'a Activity>,
}

impl Sender<'_> {
    pub fn requester(self) -> Requester {
        let address = self.activity.and_then(|activity| activity.client.address.get().copied());
        Requester { context: "toplevel", address }
    }

    /// Whether the sender may do everything, so that no check is needed.
    pub fn is_unrestricted(self, auth: &Authenticator) -> bool {
        !auth.has_users() && auth.check_without_users(self.requester().address).is_ok()
    }

    /// `None` if the cluster has no users. The header is then ignored: it may be meant for a proxy.
    ///
    /// # Errors
    /// Fails as `Authenticator::verify` does.
    pub async fn user(self, auth: &Authenticator) -> Result<Option<Arc<User>>, Error> {
        let version = auth.version();
        if version == 0 {
            return auth.check_without_users(self.requester().address).map(|()| None);
        }
        match self
            .activity
            .and_then(|activity| activity.client.remembered(self.authorization, version))
        {
            Some(user) => Ok(Some(user)),
            None => Box::pin(self.log_in(auth, version)).await.map(Some),
        }
    }

    async fn log_in(self, auth: &Authenticator, version: u64) -> Result<Arc<User>, Error> {
        let of_connection = || self.activity.map(|activity| activity.client.credentials());
        let credentials =
            Credentials::of_header(self.authorization)?.or_else(of_connection).unwrap_or_default();
        let user = auth.log_in(&credentials, self.requester()).await?;
        if let Some(activity) = self.activity {
            activity.client.remember(self.authorization, version, Arc::clone(&user));
            // The check of a password is no queueing delay.
            activity.has_read(0);
        }
        Ok(user)
    }

    /// Checks the sender's rights, and returns its user.
    ///
    /// # Errors
    /// Fails as `user` does, or with `PermissionDenied`.
    pub async fn authorize(
        self,
        auth: &Authenticator,
        check: impl FnOnce(&Rights) -> Result<(), Denial>,
    ) -> Result<Option<Arc<User>>, Error> {
        let user = self.user(auth).await;
        match &user {
            Ok(Some(user)) => {
                check(user.rights()).map_err(|denial| auth.deny(user, &denial, self.requester()))?
            }
            Ok(None) => {}
            Err(error) => auth.denials().count_stranger(&error.reason),
        }
        user
    }

    /// Checks that the sender may call an RPC or route of this category.
    ///
    /// # Errors
    /// Fails as `authorize` does.
    pub async fn admit(self, auth: &Authenticator, category: Category) -> Result<(), Error> {
        if category == Category::Probe || (category == Category::Metrics && auth.has_open_metrics())
        {
            return Ok(());
        }
        self.authorize(auth, |rights| category.check(rights)).await.map(drop)
    }

    /// Logs an order with its user and address. The right is checked again: the body may have come much later than the
    /// head.
    ///
    /// # Errors
    /// Fails as `authorize` does.
    pub async fn audit(
        self,
        auth: &Authenticator,
        category: Category,
        order: String,
    ) -> Result<OrderOrigin<'_>, Error> {
        self.audit_if(auth, |rights| category.check(rights), order).await.map(|(origin, _)| origin)
    }

    /// Logs an order with its user and address, if `check` accepts the user's current rights. Also returns the user.
    ///
    /// # Errors
    /// Fails as `authorize` does.
    pub async fn audit_if(
        self,
        auth: &Authenticator,
        check: impl FnOnce(&Rights) -> Result<(), Denial>,
        order: String,
    ) -> Result<(OrderOrigin<'_>, Option<Arc<User>>), Error> {
        let user = self.authorize(auth, check).await?;
        Ok((audit(auth.events(), user.as_deref(), self.requester(), &order), user))
    }
}

/// Logs an order or a change of users. The caller lists it in the events through the result.
pub fn audit<'a>(
    events: &'a EventLog,
    user: Option<&User>,
    from: Requester,
    order: &str,
) -> OrderOrigin<'a> {
    let origin = OrderOrigin::new(events, user, from);
    let order: String = order.chars().take(AUDITED_CHARS_MAX).collect();
    let (user, from) =
        (user.map_or(DEFAULT_USER, User::name), from.address.map(tracing::field::display));
    tracing::info!(target: "raftcache::audit", user, from, order, "audit");
    origin
}

/// Whether the rights for an operation are still to be checked.
#[derive(Clone, Copy)]
pub enum Authorization<'a> {
    /// They are, for the user of this `authorization` header.
    Header(&'a [u8]),
    /// They were checked from the row of a Redis command. `None` if the cluster has no users.
    Checked(Option<&'a User>),
}

impl Default for Authorization<'_> {
    fn default() -> Self {
        Authorization::Header(&[])
    }
}

impl Debug for Authorization<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("<hidden>")
    }
}

/// The header `authorization`; empty if there is none.
pub fn authorization(headers: &http::HeaderMap) -> &[u8] {
    headers.get(http::header::AUTHORIZATION).map_or(&[], http::HeaderValue::as_bytes)
}
