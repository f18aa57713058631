//! The newest users that a node has seen, combined with those of its settings that the cluster has not imported.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raftcache_core::cluster::stored_users::{Fingerprints, StoredUsers, UserRecord};
use raftcache_core::types::{Error, Reason};
use tokio_util::sync::CancellationToken;

use super::auth_settings::AuthSettings;
use super::authenticator::Authenticator;
use super::own_sources::OwnSources;
use super::sources::UserSource;
use super::user::{DEFAULT_USER, User, UserChange, UserError};
use crate::metrics::Metrics;
use crate::runtime::clock::{Instant, now};
use crate::runtime::watch;

/// What a data directory keeps.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct SavedUsers {
    /// Invariant: their epoch only grows.
    pub users: Arc<StoredUsers>,
    /// This node's settings, as they were when the cluster last took them, or when the node joined.
    pub imported: Fingerprints,
}

#[derive(Default)]
struct Installed {
    sources: OwnSources,
    /// Each user with the text that it was parsed from.
    users: BTreeMap<String, (String, User)>,
    /// The last change since the node started.
    changed_at: Option<Instant>,
}

/// Feeds a node's `Authenticator`.
///
/// A starting node may have missed changes, or the first users. Until it is *confirmed*, it checks clients against the
/// users that it has, but serves no data and takes no orders.
pub struct KnownUsers {
    auth: Authenticator,
    /// parking_lot: never held across an await. `newest` and `confirmed` change only under it.
    installed: Mutex<Installed>,
    newest: watch::Sender<SavedUsers>,
    /// The users on disk.
    saved: watch::Sender<SavedUsers>,
    /// The authenticator's version and `Installed::changed_at` at the confirmation.
    confirmed: OnceLock<(u64, Option<Instant>)>,
    /// Cancelled once `confirmed` is set.
    unconfirmed: CancellationToken,
}

impl fmt::Debug for KnownUsers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.newest().fmt(f)
    }
}

/// No users, and confirmed: for a service without a cluster around it.
impl Default for KnownUsers {
    fn default() -> Self {
        let auth = Authenticator::new(&AuthSettings::default(), &Metrics::new());
        let users = KnownUsers::new(auth, SavedUsers::default(), OwnSources::default());
        users.confirm();
        users
    }
}

impl KnownUsers {
    pub fn new(auth: Authenticator, saved: SavedUsers, sources: OwnSources) -> Self {
        auth.install(Vec::new());
        let known = KnownUsers {
            auth,
            installed: Mutex::default(),
            saved: watch::Sender::new(saved.clone()),
            newest: watch::Sender::new(saved),
            confirmed: OnceLock::new(),
            unconfirmed: CancellationToken::new(),
        };
        let mut installed = Installed { sources, ..Installed::default() };
        known.install(&mut installed);
        *known.installed.lock() = Installed { changed_at: None, ..installed };
        known
    }

    #[inline]
    pub fn auth(&self) -> &Authenticator {
        &self.auth
    }

    /// The cluster's users, without pending settings.
    pub fn newest(&self) -> Arc<StoredUsers> {
        Arc::clone(&self.newest.borrow().users)
    }

    pub fn subscribe(&self) -> watch::Receiver<SavedUsers> {
        self.newest.subscribe()
    }

    /// Installs committed users, unless this node has seen newer ones.
    pub fn offer(&self, users: &Arc<StoredUsers>) {
        let mut installed = self.installed.lock();
        if users.epoch > self.newest().epoch {
            self.newest.send_modify(|newest| newest.users = Arc::clone(users));
            self.install(&mut installed);
        }
    }

    fn install(&self, installed: &mut Installed) {
        let stored = installed.sources.over(&self.newest());
        let (mut before, epoch) = (std::mem::take(&mut installed.users), stored.epoch.0);
        let mut has_changed = false;
        for (name, UserRecord { rules, .. }) in stored.records {
            let unchanged = before.remove(&name).filter(|(known, _)| *known == rules);
            has_changed |= unchanged.is_none();
            let parsed = unchanged.or_else(|| {
                // Nobody can log in under a name that is not allowed.
                let user = parse_or_disable(&name, &rules).ok()?;
                let (flags, passwords) = (Vec::from_iter(user.flags()).join(" "), user.passwords().len());
                tracing::info!(target: "raftcache::audit", name, flags, passwords, rights = %user.rights(), epoch, "user set");
                Some((rules, user))
            });
            installed.users.extend(parsed.map(|parsed| (name, parsed)));
        }
        for name in before.keys() {
            tracing::info!(target: "raftcache::audit", name, epoch, "user removed");
        }
        if has_changed || !before.is_empty() {
            self.auth.install(installed.users.values().map(|(_, user)| user.clone()).collect());
            installed.changed_at = Some(now());
        }
    }

    /// Whether the cluster or this node's settings have any user.
    pub fn has_any(&self) -> bool {
        !self.installed.lock().users.is_empty()
    }

    /// The users from which a change or an import starts: those in force at this node if its cluster has these. The password
    /// with which the node joined is among them only for a change of `default`, so that no other closes an open cluster.
    pub fn before_change(&self, cluster: &StoredUsers, change: Option<&UserChange>) -> StoredUsers {
        let installed = self.installed.lock();
        // Stored users end those with which this node joined, so a change or an import must take them along.
        match change {
            None if installed.sources.pending.is_empty() => cluster.clone(),
            Some(change) if change.sets_default() => installed.sources.over(cluster),
            _ => installed.sources.over_without_skipped_default(cluster),
        }
    }

    /// Settings that this node has yet to import.
    pub fn pending(&self) -> Vec<UserSource> {
        self.installed.lock().sources.pending.clone()
    }

    /// For a node that joins a cluster: counts its pending settings as imported. Returns whether that is on disk.
    pub fn skip_import(&self) -> bool {
        let mut installed = self.installed.lock();
        for source in std::mem::take(&mut installed.sources.pending) {
            self.newest.send_modify(|newest| source.mark(&mut newest.imported));
            installed.sources.skipped.push(source);
        }
        self.install(&mut installed);
        let imported = self.newest.borrow().imported.clone();
        self.saved.borrow().imported == imported
    }

    /// The names of the settings with which this node joined, and which differ from those that the cluster imported.
    ///
    /// # Errors
    /// `Stopping`.
    pub async fn differing_settings(&self) -> Result<Vec<&'static str>, Error> {
        let (skipped, cluster) = (self.installed.lock().sources.skipped.clone(), self.newest());
        if skipped.is_empty() {
            return Ok(Vec::new());
        }
        let differing = move || {
            let sources = skipped.iter().filter(|source| !source.is_in(&cluster.imported));
            sources.map(UserSource::setting).collect()
        };
        self.auth.hash(differing).await
    }

    /// Drops the pending settings that the cluster has `imported`.
    ///
    /// # Errors
    /// `Stopping`.
    pub async fn drop_imported(&self, imported: &Fingerprints) -> Result<(), Error> {
        for source in self.pending() {
            let imported = imported.clone();
            if let Some(source) =
                self.auth.hash(move || source.is_in(&imported).then_some(source)).await?
            {
                let mut installed = self.installed.lock();
                installed.sources.pending.retain(|other| other.setting() != source.setting());
                self.newest.send_modify(|newest| source.mark(&mut newest.imported));
                self.install(&mut installed);
            }
        }
        Ok(())
    }

    /// Applies a change to `users`, and returns how many it set or removed.
    ///
    /// # Errors
    /// `InvalidArgument` for a refused rule; `Stopping`.
    pub async fn apply(
        &self,
        change: &UserChange,
        users: &mut StoredUsers,
    ) -> Result<usize, Error> {
        let (new, rules) = match change {
            UserChange::Set { name, rules } => (User::new(name)?, rules.clone()),
            UserChange::Replace { users: given } => {
                for user in given {
                    let is_from_file =
                        users.records.get(user.name()).is_some_and(|old| old.is_from_file);
                    users.records.insert(
                        user.name().to_owned(),
                        UserRecord { rules: user.rules(), is_from_file },
                    );
                }
                return Ok(given.len());
            }
            UserChange::Remove { names } => {
                let names = names.iter().filter(|name| *name != DEFAULT_USER);
                return Ok(names.filter_map(|name| users.records.remove(name)).count());
            }
        };
        let (user, is_from_file) = match users.records.get(new.name()) {
            Some(record) => (parse_or_disable(new.name(), &record.rules)?, record.is_from_file),
            None if new.name() == DEFAULT_USER => (User::open_default(), false),
            None => (new, false),
        };
        let hashes =
            rules.iter().any(|rule| matches!(rule.first(), Some(b'>' | b'<' | b'#' | b'!')));
        let change = move || user.with_rules(rules.iter().map(|rule| &rule[..]));
        // Disabling a user must not wait behind guesses at its password.
        let user = if hashes { self.auth.hash(change).await? } else { change() }?;
        users
            .records
            .insert(user.name().to_owned(), UserRecord { rules: user.rules(), is_from_file });
        Ok(1)
    }

    pub fn mark_saved(&self, saved: SavedUsers) {
        self.saved.send_replace(saved);
    }

    /// Waits until the newest users are on disk.
    pub async fn wait_saved(&self) {
        let (mut saved, epoch) = (self.saved.subscribe(), self.newest().epoch);
        let is_saved = saved.wait_for(|saved| saved.users.epoch >= epoch).await.is_ok();
        assert!(is_saved, "this holds the sender");
    }

    /// Records that this node has caught up with the cluster's users since it started.
    pub fn confirm(&self) {
        let installed = self.installed.lock();
        self.confirmed.get_or_init(|| (self.auth.version(), installed.changed_at));
        self.auth.confirm();
        self.unconfirmed.cancel();
    }

    #[inline]
    pub fn is_confirmed(&self) -> bool {
        self.confirmed.get().is_some()
    }

    pub async fn wait_confirmed(&self) {
        self.unconfirmed.cancelled().await;
    }

    /// Refuses a request that arrived before the last users that this node had missed.
    ///
    /// # Errors
    /// `NotReady`: a retry is checked against the right users.
    #[inline]
    pub fn check_arrival(&self, arrived: Instant) -> Result<(), Error> {
        let changed_at =
            self.confirmed.get().map_or_else(|| self.installed.lock().changed_at, |(_, at)| *at);
        if changed_at.is_some_and(|at| arrived <= at) {
            Err(Reason::NotReady.into())
        } else {
            Ok(())
        }
    }

    /// Refuses a queued command whose check, at this `Authenticator::version`, came before users that this node had missed.
    ///
    /// # Errors
    /// `NotReady`.
    #[inline]
    pub fn check_version(&self, checked: u64) -> Result<(), Error> {
        let holds = checked == self.auth.version()
            || self.confirmed.get().is_some_and(|(first, _)| checked >= *first);
        if holds { Ok(()) } else { Err(Reason::NotReady.into()) }
    }
}

/// A newer build may have written rules that this one does not know.
fn parse_or_disable(name: &str, rules: &str) -> Result<User, UserError> {
    User::parse(name, rules).or_else(|problem| {
        tracing::error!(name, %problem, "cannot read a stored user; it is disabled on this node");
        User::new(name.as_bytes())
    })
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::RoutingEpoch;

    use super::*;
    use crate::auth::Credentials;

    fn default_with(epoch: u64, rules: &str) -> Arc<StoredUsers> {
        let records = [(
            DEFAULT_USER.to_owned(),
            UserRecord { rules: rules.to_owned(), is_from_file: false },
        )]
        .into();
        Arc::new(StoredUsers { epoch: RoutingEpoch(epoch), records, ..StoredUsers::default() })
    }

    #[test]
    fn missed_users_void_earlier_checks_and_a_replay_changes_nothing() {
        let auth = Authenticator::new(&AuthSettings::default(), &Metrics::new());
        let known = KnownUsers::new(auth, SavedUsers::default(), OwnSources::default());
        let (arrived, version) = (now(), known.auth().version());
        known.offer(&default_with(5, "on nopass +@all unknown-rule"));
        known.offer(&default_with(4, "on nopass +@all"));
        assert!(!known.auth().user(b"default").unwrap().is_open());
        known.confirm();
        assert!(known.check_arrival(arrived).is_err() && known.check_version(version).is_err());
        let version = known.auth().version();
        known.offer(&default_with(6, "off"));
        known.check_version(version).unwrap();
    }

    #[tokio::test]
    async fn the_password_of_a_joining_node_holds_only_until_the_cluster_has_one() {
        let settings = AuthSettings { password: "own".to_owned().into(), ..Default::default() };
        let start = |saved: SavedUsers| {
            let sources = OwnSources::read(&settings, &saved, &mut Vec::new()).unwrap();
            KnownUsers::new(Authenticator::new(&settings, &Metrics::new()), saved, sources)
        };
        let first = start(SavedUsers::default());
        assert!(!first.skip_import(), "nothing is saved yet");
        let saved = first.subscribe().borrow().clone();
        first.mark_saved(saved.clone());
        assert!(first.skip_import());
        for known in [first, start(saved)] {
            let (auth, own) = (known.auth(), Credentials::password(b"", b"own"));
            assert!(known.pending().is_empty());
            assert_eq!(known.differing_settings().await.unwrap(), ["auth.password"]);
            auth.verify(&own, None).await.unwrap();
            auth.verify(&Credentials::None, None).await.unwrap_err();
            known.offer(&default_with(5, "on >theirs"));
            assert_eq!(auth.verify(&own, None).await.unwrap_err().reason, Reason::WrongPassword);
        }
    }
}
