//! Loads a node's users from its data directory and its settings, and saves the newest.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use raftcache_base::auth::{Authenticator, KnownUsers, OwnSources, SavedUsers};
use raftcache_base::runtime::backoff::Backoff;
use raftcache_base::runtime::{task, watch};
use raftcache_controller::{Controller, NO_USERS};
use raftcache_storage::disk::offload;
use raftcache_storage::health::NodeStorage;
use raftcache_storage::users_file;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::environment::Environment;

const SAVE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(30));
const REMEDY: &str =
    "delete the file `users` in node.data_dir, and the node fetches the cluster's users";

pub(crate) async fn load(
    config: &Config,
    environment: &Environment,
) -> anyhow::Result<Arc<KnownUsers>> {
    let (storage, settings, store_id) =
        (Arc::clone(&environment.storage), config.auth.clone(), environment.store_id);
    let read = offload(&environment.storage.disk, move || {
        let found = users_file::load(storage.disk.as_ref(), &storage.data_dir);
        let found = found.with_context(|| format!("cannot read the saved users ({REMEDY})"))?;
        let (saved_by, saved) = found.unwrap_or_else(|| (store_id, SavedUsers::default()));
        anyhow::ensure!(
            saved_by == store_id,
            "the saved users are of another data directory: {REMEDY}"
        );
        let mut warnings = Vec::new();
        Ok((OwnSources::read(&settings, &saved, &mut warnings)?, saved, warnings))
    });
    let (sources, saved, warnings) = read.await?;
    crate::telemetry::warn_of_settings(&warnings);
    for source in &sources.pending {
        tracing::info!(target: "raftcache::audit", setting = source.setting(), "the setting is new to this node");
    }
    let users =
        KnownUsers::new(Authenticator::new(&config.auth, &environment.metrics), saved, sources);
    anyhow::ensure!(!config.auth.required || users.has_any() || config.has_peers(), NO_USERS);
    Ok(Arc::new(users))
}

/// Must be called before the controller runs, so that no change goes unsaved.
pub(crate) fn spawn(
    config: &Config,
    environment: &Environment,
    controller: &Controller,
    cancel: &CancellationToken,
) -> JoinHandle<Option<()>> {
    let (is_required, controller, cancel) =
        (config.auth.required, controller.clone(), cancel.clone());
    let (storage, store_id) = (Arc::clone(&environment.storage), environment.store_id);
    let changes = controller.users().subscribe();
    task::spawn("users", async move {
        let watch = async {
            if is_required {
                controller.require_users().await;
            }
        };
        let save = save_changes(controller.users(), changes, storage, store_id, &cancel);
        tokio::join!(save, cancel.run_until_cancelled(watch));
    })
}

/// Never stops in the middle of a write, and saves a last change before it ends.
async fn save_changes(
    users: &KnownUsers,
    mut changes: watch::Receiver<SavedUsers>,
    storage: Arc<NodeStorage>,
    store_id: u128,
    cancel: &CancellationToken,
) {
    while cancel.run_until_cancelled(changes.changed()).await.is_some() || changes.has_changed() {
        let mut backoff = SAVE_BACKOFF;
        loop {
            let (saved, to) = (changes.borrow_and_update().clone(), Arc::clone(&storage));
            let copy = saved.clone();
            let save = move || users_file::save(to.disk.as_ref(), &to.data_dir, store_id, &copy);
            match offload(&storage.disk, save).await {
                Ok(()) => break users.mark_saved(saved),
                Err(error) => tracing::warn!(%error, "cannot save the users; will retry"),
            }
            if cancel.run_until_cancelled(tokio::time::sleep(backoff.pause())).await.is_none() {
                return;
            }
        }
    }
}
