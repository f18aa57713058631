//! Reads a cluster's settings and scripts into a backup, and tells the cluster of a complete one.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use raftcache_admin_model::{SavedSettings, SavedSize, StatusPage};
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_core::types::GroupId;
use raftcache_core::types::wire::{get_bytes, put_bytes};
use tonic::{Code, Streaming};

use super::connections::{Connections, ELECTION_WAIT, NodeConnection, describe};
use super::directory::BackupDirectory;
use crate::cluster_clock;
use crate::connection::target::Admin;
use crate::exit::Error;

pub(super) const SETTINGS_FILE: &str = "settings.json";
/// Each text behind its length as a varint, oldest first.
pub(super) const SCRIPTS_FILE: &str = "scripts.dump";
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The settings of a backup or of a cluster.
#[derive(Default)]
pub(super) struct SettingsCopy {
    pub settings: SavedSettings,
    pub scripts: Vec<Bytes>,
}

pub(super) enum SettingsError {
    /// The user lacks the right.
    Refused(String),
    Failed(String),
}

impl From<SettingsError> for Error {
    fn from(error: SettingsError) -> Self {
        let text = |why| format!("cannot read the cluster's settings: {why}");
        match error {
            SettingsError::Refused(why) => Error::Usage(text(why)),
            SettingsError::Failed(why) => Error::Unavailable(text(why)),
        }
    }
}

impl SettingsCopy {
    /// `None` for a backup without settings.
    pub fn of_backup(directory: &BackupDirectory) -> anyhow::Result<Option<Self>> {
        let Some(json) = directory.attachment(SETTINGS_FILE)? else { return Ok(None) };
        let settings: SavedSettings =
            serde_json::from_slice(&json).with_context(|| format!("{SETTINGS_FILE} is damaged"))?;
        let mut input = Bytes::from(directory.attachment(SCRIPTS_FILE)?.unwrap_or_default());
        let scripts =
            (0..settings.scripts.unwrap_or(0)).map(|_| get_bytes(&mut input, SCRIPTS_FILE));
        Ok(Some(SettingsCopy { scripts: scripts.collect::<Result<_, _>>()?, settings }))
    }

    /// Reads at the controller's leader.
    pub async fn of_cluster(connections: &Connections<'_>) -> Result<Self, SettingsError> {
        let until = now() + ELECTION_WAIT;
        loop {
            match Self::read(connections, SettingsSource::Leader).await {
                Err(SettingsError::Failed(_)) if now() < until => {
                    tokio::time::sleep(RETRY_PAUSE).await
                }
                result => return result,
            }
        }
    }

    async fn read(
        connections: &Connections<'_>,
        source: SettingsSource,
    ) -> Result<Self, SettingsError> {
        let open = async |node: NodeConnection, page: StatusPage| {
            if !source.is(&page) {
                return Err("it does not lead the controller".to_owned());
            }
            let request = pb::BackupSettingsRequest { stale_ok: source != SettingsSource::Leader };
            match node.admin().backup_settings(request).await {
                Ok(chunks) => Ok(Ok(chunks.into_inner())),
                Err(status) if status.code() == Code::PermissionDenied => {
                    Ok(Err(describe(&status)))
                }
                Err(status) => Err(describe(&status)),
            }
        };
        let opened = connections.first(&connections.all_addrs(), open).await;
        let chunks = opened.map_err(SettingsError::Failed)?.map_err(SettingsError::Refused)?;
        Self::receive(chunks).await.map_err(|error| SettingsError::Failed(format!("{error:#}")))
    }

    async fn receive(mut chunks: Streaming<pb::BackupSettingsChunk>) -> anyhow::Result<Self> {
        let mut next = async || {
            let chunk = tokio::time::timeout(CHUNK_TIMEOUT, chunks.message())
                .await
                .context("the node stalled")?;
            chunk.map_err(|status| anyhow::Error::msg(describe(&status)))
        };
        let mut settings: SavedSettings =
            serde_json::from_slice(&next().await?.context("the node stopped")?.chunk)?;
        settings.size = settings.size.map(as_configured);
        let mut scripts = Vec::new();
        while let Some(script) = next().await? {
            scripts.push(script.chunk);
        }
        ensure!(scripts.len() == settings.scripts.unwrap_or(0), "the node stopped");
        Ok(SettingsCopy { settings, scripts })
    }
}

/// Adds the remainder that the division among shards has dropped, or 16 MiB would return as 16383 KiB.
fn as_configured(size: SavedSize) -> SavedSize {
    let whole = SavedSize { bytes: size.bytes.next_multiple_of(1 << 20), ..size };
    if whole.matches(size) { whole } else { size }
}

/// A node's part in the controller.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SettingsSource {
    Leader,
    Replica,
    /// It may lack the scripts.
    Any,
}

impl SettingsSource {
    fn is(self, page: &StatusPage) -> bool {
        let replica = page.status.replicas.iter().find(|of| of.group == GroupId::CONTROLLER);
        match self {
            SettingsSource::Leader => replica.is_some_and(|of| of.role == "leader"),
            SettingsSource::Replica => replica.is_some(),
            SettingsSource::Any => true,
        }
    }
}

/// Adds the settings to a backup. The keys matter more, so the lack of a controller is only a warning.
pub(super) async fn save(
    connections: &Connections<'_>,
    directory: &mut BackupDirectory,
) -> anyhow::Result<()> {
    let mut read = SettingsCopy::of_cluster(connections).await;
    if let Err(SettingsError::Failed(why)) = &read {
        eprintln!(
            "warning: the saved settings may be outdated: the controller's leader did not answer ({why})"
        );
    }
    for source in [SettingsSource::Replica, SettingsSource::Any] {
        if matches!(read, Err(SettingsError::Failed(_))) {
            read = SettingsCopy::read(connections, source).await;
        }
    }
    if let Err(SettingsError::Refused(why)) = &read {
        eprintln!("warning: the backup holds no settings, users or scripts: {why}");
        return Ok(());
    }
    let SettingsCopy { settings, scripts } = read.map_err(Error::from)?;
    if settings.users.is_none() {
        eprintln!(
            "warning: the backup holds no users: that needs the preset backup, or the right to ACL LIST"
        );
    }
    if settings.scripts.is_none() {
        eprintln!("warning: the backup holds no scripts: no replica of the controller answered");
    }
    if !scripts.is_empty() {
        let mut texts: Vec<u8> = Vec::new();
        scripts.iter().for_each(|text| put_bytes(&mut texts, text));
        directory.attach(SCRIPTS_FILE, &texts)?;
    }
    directory.attach(SETTINGS_FILE, &serde_json::to_vec_pretty(&settings)?)
}

/// Resets the cluster's age of the last backup. The backup is good without that, so a failure is a warning.
pub(super) async fn report_complete(connections: &Connections<'_>, begun_unix_ms: u64) {
    let message =
        pb::BackupCompleteRequest { age_ms: cluster_clock::now_ms().saturating_sub(begun_unix_ms) };
    let call =
        async |mut admin: Admin, request: tonic::Request<_>| admin.backup_complete(request).await;
    if let Err(error) = connections.order(message, "recorded", call).await {
        eprintln!(
            "warning: the backup is complete, but raftcache_backup_age_seconds may not show it: {error}"
        );
    }
}
