//! The `auth.*` settings of a node that its cluster has not imported, and how they combine with the cluster's users.
//!
//! A node that joins imports nothing. Its own users hold on it only while the cluster has none, and its password only
//! until the cluster sets `default`. A change of users at that node stores those users for all nodes, but the
//! password only if it changes `default`.

use raftcache_core::cluster::stored_users::StoredUsers;

use super::auth_settings::AuthSettings;
use super::known_users::SavedUsers;
use super::sources::{SourceError, UserSource};
use super::user::{DEFAULT_USER, User};

#[derive(Clone, Default)]
pub struct OwnSources {
    /// To be imported. Until then they override the cluster's users on this node.
    pub pending: Vec<UserSource>,
    /// The settings with which the node joined. They override no user of the cluster, and only a change of users at
    /// this node stores theirs.
    pub(super) skipped: Vec<UserSource>,
}

impl OwnSources {
    /// Blocks for the files and for each password.
    ///
    /// # Errors
    /// Fails as `AuthSettings::new_sources` does.
    pub fn read(
        settings: &AuthSettings,
        saved: &SavedUsers,
        warnings: &mut Vec<String>,
    ) -> Result<Self, SourceError> {
        let pending = settings.new_sources(&saved.imported, warnings)?;
        let mut skipped = Vec::new();
        if saved.imported != saved.users.imported && !saved.users.records.contains_key(DEFAULT_USER)
        {
            skipped = settings.new_sources(&saved.users.imported, &mut Vec::new())?;
            skipped.retain(|source| pending.iter().all(|it| it.setting() != source.setting()));
        }
        Ok(OwnSources { pending, skipped })
    }

    /// The users in force on this node. A node with a password never serves without one only because its cluster has
    /// none: the founders may be about to import theirs.
    pub(super) fn over(&self, cluster: &StoredUsers) -> StoredUsers {
        self.merge(cluster, self.skipped_users())
    }

    /// The users in force on this node, without the `default` of the settings with which it joined.
    pub(super) fn over_without_skipped_default(&self, cluster: &StoredUsers) -> StoredUsers {
        let mut skipped = self.skipped_users();
        skipped.records.remove(DEFAULT_USER);
        self.merge(cluster, skipped)
    }

    fn skipped_users(&self) -> StoredUsers {
        let mut users = StoredUsers::default();
        self.skipped.iter().for_each(|source| source.apply(&mut users));
        users
    }

    /// Adds the `skipped` users that the cluster's leave in force, and then applies the pending settings.
    fn merge(&self, cluster: &StoredUsers, skipped: StoredUsers) -> StoredUsers {
        let mut users = cluster.clone();
        for (name, record) in skipped.records {
            if name == DEFAULT_USER || cluster.records.is_empty() {
                users.records.entry(name).or_insert(record);
            }
        }
        self.pending.iter().for_each(|source| source.apply(&mut users));
        users
    }

    /// Whether `default` needs no password on a node with these settings and these users of its cluster.
    pub fn leave_default_open(&self, cluster: &StoredUsers) -> bool {
        self.over(cluster).records.get(DEFAULT_USER).is_none_or(|record| {
            User::parse(DEFAULT_USER, &record.rules).is_ok_and(|user| user.is_open())
        })
    }
}
