//! Finds the user that a client's credentials prove.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;
use raftcache_core::acl::Denial;
use raftcache_core::types::error::RETRY_AFTER;
use raftcache_core::types::{Error, Reason, Resource};
use tokio::sync::Semaphore;
use tokio::time::{sleep_until, timeout};

use super::auth_settings::AuthSettings;
use super::credentials::Credentials;
use super::failures::Failures;
use super::password::PasswordDigest;
use super::user::{DEFAULT_USER, User};
use crate::metrics::Metrics;
use crate::metrics::denials::{DenialLog, Requester};
use crate::metrics::event_log::EventLog;
use crate::runtime::clock::now;
use crate::runtime::task;
use crate::runtime::watch;

/// A wrong password is answered this long after it came. That also hides whether the user exists.
const FAILURE_DELAY: Duration = Duration::from_millis(250);
/// Longest wait for the check of a password.
const CHECK_WAIT: Duration = Duration::from_secs(5);

/// Whether only this machine can have or reach the address. Clients of the Unix socket have such an address.
#[inline]
pub fn is_local(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

#[derive(Clone, Debug)]
struct Account {
    user: Arc<User>,
    /// Held while a password of this user waits to be hashed, so that guesses at one user starve no other. tokio: it is
    /// held across awaits.
    checking: Arc<tokio::sync::Mutex<()>>,
}

/// The users that this node knows.
#[derive(Debug)]
pub struct Authenticator {
    /// `None` while the users are unknown. Invariant: otherwise it has `default`. parking_lot: never held across an await.
    accounts: RwLock<Option<BTreeMap<String, Account>>>,
    /// See `version`. Changed under the write lock of `accounts`.
    version: AtomicU64,
    /// A copy of `version`, for connections that send no commands.
    watched_version: watch::Sender<u64>,
    installs: AtomicU64,
    is_required: bool,
    is_protected: bool,
    /// See `KnownUsers::confirm`.
    is_confirmed: AtomicBool,
    has_open_metrics: bool,
    /// One hash at a time: it takes a core and 19 MiB.
    hashing: Arc<Semaphore>,
    failures: Failures,
    denials: Arc<DenialLog>,
    events: Arc<EventLog>,
}

impl Authenticator {
    /// Refuses every client until `install`.
    pub fn new(settings: &AuthSettings, metrics: &Metrics) -> Self {
        Authenticator {
            accounts: RwLock::new(None),
            version: AtomicU64::new(1),
            watched_version: watch::Sender::new(1),
            installs: AtomicU64::new(1),
            is_required: settings.required,
            is_protected: settings.protected_mode,
            is_confirmed: AtomicBool::new(false),
            has_open_metrics: settings.open_metrics,
            hashing: Arc::new(Semaphore::new(1)),
            failures: Failures::new(),
            denials: Arc::clone(&metrics.denials),
            events: Arc::clone(&metrics.events),
        }
    }

    /// Replaces all users. `default` is open unless it is among them.
    pub fn install(&self, users: Vec<User>) {
        let default = User::open_default();
        let has_users = self.is_required || users.iter().any(|user| *user != default);
        let mut accounts = self.accounts.write();
        let before = accounts.take().unwrap_or_default();
        let account = |user: User| {
            for known in
                before.get(user.name()).into_iter().flat_map(|known| known.user.passwords())
            {
                for hash in user.passwords() {
                    hash.learn_from(known);
                }
            }
            (user.name().to_owned(), Account { user: Arc::new(user), checking: Arc::default() })
        };
        *accounts = Some(std::iter::once(default).chain(users).map(account).collect());
        let installs = self.installs.fetch_add(1, Ordering::Relaxed) + 1;
        self.watched_version.send_modify(|version| {
            *version = if has_users { installs } else { 0 };
            self.version.store(*version, Ordering::Release);
        });
    }

    pub(super) fn confirm(&self) {
        self.is_confirmed.store(true, Ordering::Release);
    }

    /// Follows `version`.
    pub fn watch_version(&self) -> watch::Receiver<u64> {
        self.watched_version.subscribe()
    }

    /// Changes whenever the users do; 0 while there are none, and only `check_without_users` applies. Read it before a
    /// look-up whose result is kept.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    #[inline]
    pub fn has_users(&self) -> bool {
        self.version() != 0
    }

    /// Whether a client without credentials is `default`.
    pub fn has_open_default(&self) -> bool {
        self.user(DEFAULT_USER.as_bytes()).is_some_and(|default| self.is_open(&default))
    }

    /// `auth.protected_mode`.
    pub fn is_protected(&self) -> bool {
        self.is_protected
    }

    /// Applies protected mode while `default` needs no password, as at version 0. `None` is a caller in this process.
    ///
    /// # Errors
    /// `ProtectedMode` for another machine; `NotReady` while the node may still learn of a password.
    #[inline]
    pub fn check_without_users(&self, from: Option<SocketAddr>) -> Result<(), Error> {
        if !self.is_protected || from.is_none_or(is_local) {
            return Ok(());
        }
        match self.is_confirmed.load(Ordering::Acquire) {
            true => Err(Reason::ProtectedMode.into()),
            false => Err(Reason::NotReady.into()),
        }
    }

    /// Applies protected mode under the current users. `verify` does that too.
    ///
    /// # Errors
    /// Fails as `check_without_users` does.
    pub fn check_address(&self, from: SocketAddr) -> Result<(), Error> {
        self.account(DEFAULT_USER, Some(from)).map(drop)
    }

    pub fn has_open_metrics(&self) -> bool {
        self.has_open_metrics
    }

    pub fn denials(&self) -> &DenialLog {
        &self.denials
    }

    /// The log that gets the orders of users.
    pub fn events(&self) -> &EventLog {
        &self.events
    }

    /// In the order of their names.
    pub fn users(&self) -> Vec<Arc<User>> {
        self.accounts
            .read()
            .iter()
            .flatten()
            .map(|(_, account)| Arc::clone(&account.user))
            .collect()
    }

    pub fn user(&self, name: &[u8]) -> Option<Arc<User>> {
        Some(Arc::clone(&self.accounts.read().as_ref()?.get(str::from_utf8(name).ok()?)?.user))
    }

    /// Applies protected mode under the same lock, so that no change of `default` falls between the two.
    fn account(&self, name: &str, from: Option<SocketAddr>) -> Result<Option<Account>, Error> {
        let accounts = self.accounts.read();
        let accounts = accounts.as_ref().ok_or(Reason::NotReady)?;
        if accounts.get(DEFAULT_USER).is_some_and(|default| self.is_open(&default.user)) {
            self.check_without_users(from)?;
        }
        Ok(accounts.get(name).cloned())
    }

    /// Checks credentials that a client has just sent. A wrong password is recorded and delayed.
    ///
    /// # Errors
    /// Fails as `verify` does.
    pub async fn log_in(
        &self,
        credentials: &Credentials,
        from: Requester,
    ) -> Result<Arc<User>, Error> {
        self.log_in_client(credentials, from, || ("AUTH", None)).await
    }

    /// Like `log_in`. After a wrong password, `describe` gives the command and `DenialEntry::client`.
    ///
    /// # Errors
    /// Fails as `verify` does.
    pub async fn log_in_client(
        &self,
        credentials: &Credentials,
        from: Requester,
        describe: impl FnOnce() -> (&'static str, Option<String>),
    ) -> Result<Arc<User>, Error> {
        let Credentials::Password { user, digest } = credentials else {
            return self.verify(credentials, from.address).await;
        };
        let (address, delayed) = (from.address.map(|address| address.ip()), now() + FAILURE_DELAY);
        if self.failures.is_guessing(address, user) {
            // Or a guesser would take a slow answer for a wrong password, and not wait for it.
            sleep_until(delayed).await;
        }
        let verified = self.verify(credentials, from.address).await;
        if matches!(verified, Err(Error { reason: Reason::WrongPassword, .. })) {
            self.failures.add(address, user, *digest);
            let (command, client) = describe();
            self.denials.record_client(user, ("auth", command), from, client);
            sleep_until(delayed).await;
        }
        verified
    }

    /// The user that these credentials prove now, for a client at this address.
    ///
    /// # Errors
    /// `Unauthenticated`, `WrongPassword`, `ProtectedMode`; a retryable error if the users are unknown or too many
    /// passwords wait.
    pub async fn verify(
        &self,
        credentials: &Credentials,
        from: Option<SocketAddr>,
    ) -> Result<Arc<User>, Error> {
        if let Credentials::Certificate(name) = credentials
            && let Some(Account { user, .. }) = self.account(name, from)?
        {
            return if user.is_enabled() { Ok(user) } else { Err(Reason::Unauthenticated.into()) };
        }
        let Credentials::Password { user, digest } = credentials else {
            let default = self.account(DEFAULT_USER, from)?.map(|account| account.user);
            return Ok(default.filter(|user| self.is_open(user)).ok_or(Reason::Unauthenticated)?);
        };
        let account = self.account(user, from)?.filter(|account| account.user.is_enabled());
        let account = account.ok_or(Reason::WrongPassword)?;
        let fits = self.is_open(&account.user) || self.check(&account, *digest).await?;
        if fits { Ok(account.user) } else { Err(Reason::WrongPassword.into()) }
    }

    fn is_open(&self, user: &User) -> bool {
        user.is_open() && !self.is_required
    }

    async fn check(&self, account: &Account, digest: PasswordDigest) -> Result<bool, Error> {
        if let Some(fits) = cached_match(&account.user, digest) {
            return Ok(fits);
        }
        let check = async {
            let _checking = account.checking.lock().await;
            let user = Arc::clone(&account.user);
            match cached_match(&user, digest) {
                Some(fits) => Ok(fits),
                None => {
                    self.hash(move || user.passwords().iter().any(|hash| hash.matches(digest)))
                        .await
                }
            }
        };
        let (what, limit) = (Resource::PasswordChecks, CHECK_WAIT.as_secs());
        let busy = Error::from(Reason::ResourceExhausted { what, limit }).retry_after(RETRY_AFTER);
        timeout(CHECK_WAIT, check).await.unwrap_or(Err(busy))
    }

    /// Runs work that hashes passwords, off the runtime and one at a time.
    ///
    /// # Errors
    /// `Stopping` if the work did not finish. The panic hook has logged a panic.
    pub async fn hash<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let permit = Arc::clone(&self.hashing).acquire_owned().await.expect("it is never closed");
        // The permit moves along: the work goes on when its caller leaves.
        let done = task::spawn_blocking(move || (work(), permit).0).await;
        done.map_err(|_| Reason::Stopping.into())
    }

    /// Records that a user lacks a right, and returns the caller's error.
    pub fn deny(&self, user: &User, denial: &Denial, from: Requester) -> Error {
        self.denials.record(user.name(), denial.reason_and_object(), from);
        denial.error(user.name())
    }
}

/// `None` if only hashing can tell.
fn cached_match(user: &User, digest: PasswordDigest) -> Option<bool> {
    let mut answer = Some(false);
    for hash in user.passwords() {
        match hash.cached_match(digest) {
            Some(true) => return Some(true),
            Some(false) => {}
            None => answer = None,
        }
    }
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn log_in(auth: &Authenticator, user: &str, password: &str) -> (bool, Duration) {
        let (credentials, began) =
            (Credentials::password(user.as_bytes(), password.as_bytes()), now());
        let from = Requester { context: "toplevel", address: None };
        (auth.log_in(&credentials, from).await.is_ok(), now() - began)
    }

    #[tokio::test(start_paused = true)]
    async fn guesses_are_slowed_and_lock_nobody_out() {
        let auth = Authenticator::new(&AuthSettings::default(), &Metrics::new());
        auth.install(["a", "b"].map(|name| User::parse(name, "on >right").unwrap()).into());
        assert_eq!(log_in(&auth, "a", "right").await, (true, Duration::ZERO));
        for (guess, user) in ["a", "nobody"].repeat(10).into_iter().enumerate() {
            assert_eq!(log_in(&auth, user, &guess.to_string()).await, (false, FAILURE_DELAY));
        }
        assert_eq!(log_in(&auth, "a", "right").await, (true, FAILURE_DELAY));
        assert_eq!(log_in(&auth, "b", "right").await, (true, Duration::ZERO));
        assert_eq!(
            Vec::from_iter(auth.denials().latest(9).iter().map(|entry| entry.count)),
            [10, 10]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_password_slows_no_other_login_and_hides_no_guesses() {
        let auth = Authenticator::new(&AuthSettings::default(), &Metrics::new());
        auth.install(vec![User::parse("a", "on >right").unwrap()]);
        let repeat_for = async |millis: u64| {
            let end = now() + Duration::from_millis(millis);
            while now() < end {
                for password in ["old", "older"] {
                    assert_eq!(log_in(&auth, "a", password).await, (false, FAILURE_DELAY));
                }
            }
        };
        for millis in [200, 3_000, 60_000] {
            repeat_for(millis).await;
            assert_eq!(log_in(&auth, "a", "right").await, (true, Duration::ZERO), "{millis}");
        }
        for guess in 0..100 {
            log_in(&auth, "a", &format!("guess {guess}")).await;
            repeat_for(200).await;
            if guess >= 9 {
                assert_eq!(log_in(&auth, "a", "right").await, (true, FAILURE_DELAY));
            }
        }
        repeat_for(11_000).await;
        assert_eq!(log_in(&auth, "a", "right").await, (true, Duration::ZERO));
    }

    #[tokio::test]
    async fn nobody_is_served_before_the_users_are_known_or_where_they_are_required() {
        let auth = Authenticator::new(
            &AuthSettings { required: true, ..AuthSettings::default() },
            &Metrics::new(),
        );
        assert_eq!(
            auth.verify(&Credentials::None, None).await.unwrap_err().reason,
            Reason::NotReady
        );
        auth.install(Vec::new());
        assert!(auth.has_users());
        for credentials in [
            Credentials::None,
            Credentials::Certificate("a".into()),
            Credentials::password(b"", b"any"),
        ] {
            auth.verify(&credentials, None).await.unwrap_err();
        }
    }

    #[tokio::test]
    async fn no_credentials_admit_another_machine_while_default_needs_no_password() {
        let auth = Authenticator::new(&AuthSettings::default(), &Metrics::new());
        let reason = async |credentials: &Credentials, from: &str| {
            auth.verify(credentials, from.parse().ok()).await.err().map(|error| error.reason)
        };
        let app = User::parse("app", "on >right").unwrap();
        auth.install(vec![app.clone()]);
        assert_eq!(reason(&Credentials::None, "10.0.0.1:1").await, Some(Reason::NotReady));
        auth.confirm();
        let named =
            [Credentials::password(b"app", b"right"), Credentials::Certificate("app".to_owned())];
        for credentials in named.iter().chain([&Credentials::None]) {
            for from in ["10.0.0.1:1", "[::ffff:10.0.0.1]:1", "[fd00::1]:1"] {
                assert_eq!(reason(credentials, from).await, Some(Reason::ProtectedMode), "{from}");
            }
            for from in ["127.0.0.2:1", "[::ffff:127.0.0.1]:1", "[::1]:1"] {
                assert_eq!(reason(credentials, from).await, None, "{from}");
            }
        }
        auth.install(vec![app, User::parse(DEFAULT_USER, "off nopass").unwrap()]);
        for credentials in &named {
            assert_eq!(reason(credentials, "10.0.0.1:1").await, None);
        }
    }
}
