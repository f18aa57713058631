//! Compares the settings of a backup with those of a cluster, and restores them (docs/adr/0027-backups.md).

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use clap::ValueEnum as _;
use raftcache_admin_model::{PlannedLimits, SavedSettings, SavedSize};
use raftcache_base::auth::DEFAULT_USER;
use raftcache_client::pb;
use raftcache_core::text::units::size::print_rounded;
use serde::Serialize;

use super::connections::{Connections, NodeConnection};
use super::directory::BackupDirectory;
use super::fit;
use super::save_settings::SettingsCopy;
use crate::connection::target::Admin;
use crate::exit::Error;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum SettingKind {
    All,
    Policy,
    Size,
    HotKeys,
    KeyspaceEvents,
    PopDelivery,
    OnMajorityLoss,
    Scripts,
    Users,
}

/// The settings in the result of a restore, each with a description of the difference.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct RestoredSettings {
    pub restored: BTreeMap<SettingKind, String>,
    /// Not asked for.
    pub different: BTreeMap<SettingKind, String>,
    pub kept_users: Vec<String>,
    /// Users that only the cluster has. They stay.
    pub other_users: Vec<String>,
    /// Scripts that the cluster's limits have dropped again.
    pub lost_scripts: usize,
}

impl RestoredSettings {
    pub(super) fn text(&self) -> String {
        let mut text: String =
            self.restored.values().map(|line| format!("restored {line}\n")).collect();
        for name in &self.kept_users {
            text += &format!(
                "user {name} stays as it is: it runs this command, or has no password in the backup\n"
            );
        }
        if self.lost_scripts > 0 {
            text += &format!(
                "{} scripts are LOST: raise limits.scripts_cached_max or limits.scripts_cached_size_max\n",
                self.lost_scripts
            );
        }
        text
    }
}

fn describe_size(size: &SavedSize) -> String {
    let mut text = print_rounded(size.bytes);
    if size.entries > 0 {
        text += &format!(", {} entries", size.entries);
    }
    if size.unspillable_bytes > 0 {
        text += &format!(", {} of shard memory in all", print_rounded(size.unspillable_bytes));
    }
    text
}

fn count_absent(scripts: &[Bytes], cluster: &SettingsCopy) -> usize {
    let present = BTreeSet::from_iter(cluster.scripts.iter().map(|text| &text[..]));
    scripts.iter().filter(|text| !present.contains(&text[..])).count()
}

/// The part of a backup's settings that a restore changes.
#[derive(Default)]
pub(super) struct SettingsPlan {
    kinds: Vec<SettingKind>,
    changes: SettingsCopy,
    /// The cluster's limits afterwards, if its policy or size changes.
    limits: Option<PlannedLimits>,
    report: RestoredSettings,
}

impl SettingsPlan {
    /// Warns of the differences that `kinds` does not name. Changes nothing. `None` if there is nothing to compare.
    pub async fn new(
        connections: &Connections<'_>,
        directory: &BackupDirectory,
        kinds: &[SettingKind],
    ) -> anyhow::Result<Option<Self>> {
        let both = match SettingsCopy::of_backup(directory)? {
            Some(saved) => SettingsCopy::of_cluster(connections)
                .await
                .map(|cluster| (saved, cluster))
                .map_err(Error::from),
            None => Err(Error::Usage("the backup holds no settings".to_owned())),
        };
        let (saved, cluster) = match both {
            Err(error) if kinds.is_empty() => {
                eprintln!("warning: check the eviction policy, the size and the users: {error}");
                return Ok(None);
            }
            both => both.context("nothing was restored")?,
        };
        let mut plan = SettingsPlan { kinds: kinds.to_vec(), ..SettingsPlan::default() };
        for (kind, name, is_saved) in [
            (SettingKind::Users, "users", saved.settings.users.is_some()),
            (SettingKind::Scripts, "scripts", saved.settings.scripts.is_some()),
        ] {
            match (is_saved, plan.includes(kind)) {
                (true, _) => {}
                (false, false) => eprintln!("warning: the backup holds no {name}"),
                (false, true) => bail!(Error::Usage(format!(
                    "the backup holds no {name}: name the other settings, as in --settings=policy,size (not restored)"
                ))),
            }
        }
        plan.compare(saved, &cluster)?;
        if !plan.report.different.is_empty() {
            eprintln!(
                "warning: the backup has other settings than the cluster; --settings restores them"
            );
            plan.report.different.values().for_each(|line| eprintln!("  {line}"));
        }
        if !plan.report.other_users.is_empty() {
            eprintln!(
                "note: these users are not in the backup, and stay: {}",
                plan.report.other_users.join(", ")
            );
        }
        Ok(Some(plan))
    }

    fn includes(&self, kind: SettingKind) -> bool {
        self.kinds.contains(&kind) || self.kinds.contains(&SettingKind::All)
    }

    /// Records a difference, and returns whether it is to be restored.
    fn note(&mut self, kind: SettingKind, line: String) -> bool {
        let is_included = self.includes(kind);
        let lines =
            if is_included { &mut self.report.restored } else { &mut self.report.different };
        lines.insert(kind, line);
        is_included
    }

    fn changed<T: PartialEq>(
        &mut self,
        kind: SettingKind,
        saved: Option<T>,
        present: Option<&T>,
        describe: impl Fn(&T) -> String,
    ) -> Option<T> {
        let (saved, present) = saved.zip(present).filter(|(saved, present)| saved != *present)?;
        let flag = kind.to_possible_value().expect("--settings takes every kind");
        let line =
            format!("{}: {} instead of {}", flag.get_name(), describe(&saved), describe(present));
        self.note(kind, line).then_some(saved)
    }

    fn compare(&mut self, saved: SettingsCopy, cluster: &SettingsCopy) -> anyhow::Result<()> {
        let (SettingsCopy { settings: saved, scripts }, present) = (saved, &cluster.settings);
        let size = saved.size.filter(|size| present.size.is_none_or(|other| !size.matches(other)));
        if let Some((saved, present)) = saved.users.as_ref().zip(present.users.as_ref()) {
            self.report.other_users =
                present.keys().filter(|name| !saved.contains_key(*name)).cloned().collect();
        }
        let mut users = saved.users.unwrap_or_default();
        users.retain(|name, rules| {
            present.users.as_ref().and_then(|all| all.get(name)) != Some(&*rules)
        });
        let doubt =
            if present.users.is_none() { " (not compared: that needs ACL LIST)" } else { "" };
        let restores_users =
            !users.is_empty() && self.note(SettingKind::Users, users_line(users.keys()) + doubt);
        let changes = SavedSettings {
            policy: self.changed(
                SettingKind::Policy,
                saved.policy,
                present.policy.as_ref(),
                String::clone,
            ),
            size: self.changed(SettingKind::Size, size, present.size.as_ref(), describe_size),
            hot_keys: self.changed(
                SettingKind::HotKeys,
                saved.hot_keys,
                present.hot_keys.as_ref(),
                |config| serde_json::json!(config).to_string(),
            ),
            keyspace_events: self.changed(
                SettingKind::KeyspaceEvents,
                saved.keyspace_events,
                present.keyspace_events.as_ref(),
                |classes| format!("{classes:?}"),
            ),
            pop_delivery: self.changed(
                SettingKind::PopDelivery,
                saved.pop_delivery,
                Some(&present.pop_delivery.unwrap_or_default()),
                ToString::to_string,
            ),
            on_majority_loss: self.changed(
                SettingKind::OnMajorityLoss,
                saved.on_majority_loss,
                present.on_majority_loss.as_ref(),
                ToString::to_string,
            ),
            users: restores_users.then_some(users),
            scripts: None,
        };
        let absent = count_absent(&scripts, cluster);
        // All are loaded, or the absent ones could push out the others.
        if absent > 0 && self.note(SettingKind::Scripts, format!("scripts: {absent}")) {
            self.changes.scripts = scripts;
        }
        self.plan_limits(&changes, present)?;
        self.changes.settings = changes;
        Ok(())
    }

    fn plan_limits(
        &mut self,
        changes: &SavedSettings,
        present: &SavedSettings,
    ) -> anyhow::Result<()> {
        if (changes.policy.is_some() || changes.size.is_some())
            && let Some(policy) = changes.policy.as_ref().or(present.policy.as_ref())
            && let Some(SavedSize { bytes, entries, unspillable_bytes }) =
                changes.size.or(present.size)
        {
            let policy = policy.parse().map_err(|why| Error::Usage(format!("policy: {why}")))?;
            self.limits = Some(PlannedLimits { policy, bytes, entries, unspillable_bytes });
        }
        Ok(())
    }

    /// Checks all changes, and sets the policy and the size, which the keys need.
    pub async fn before_keys(
        &self,
        connections: &Connections<'_>,
        node: &NodeConnection,
        allow_eviction: bool,
    ) -> anyhow::Result<()> {
        let SettingsCopy { settings, scripts } = &self.changes;
        if !self.report.restored.is_empty() {
            send(connections, settings, scripts.first(), true)
                .await
                .context("nothing was restored")?;
        }
        let Some(limits) = self.limits else { return Ok(()) };
        let usage = fit::check(node, Vec::new()).await?.usage;
        if let Some(figures) =
            limits.warning(&usage, usage.bytes().len()).filter(|_| !allow_eviction)
        {
            bail!(Error::Usage(format!(
                "--settings needs --allow-eviction: {figures} (not restored)"
            )));
        }
        let limits = SavedSettings {
            policy: settings.policy.clone(),
            size: settings.size,
            ..SavedSettings::default()
        };
        let hint = "cannot set the policy and the size; --settings=policy,scripts,users leaves the size out";
        send(connections, &limits, None, false).await.context(hint)?;
        eprintln!("changed the policy or the size; the keys are next");
        Ok(())
    }

    /// Sets the rest. The users come last, because they may end this command's access.
    pub async fn after_keys(
        self,
        connections: &Connections<'_>,
    ) -> anyhow::Result<RestoredSettings> {
        let SettingsPlan { changes: SettingsCopy { settings, scripts }, mut report, .. } = self;
        let none = SavedSettings::default;
        let users = settings.users.clone();
        let others = SavedSettings { policy: None, size: None, users: None, ..settings };
        if others != none() {
            send(connections, &others, None, false).await?;
        }
        for script in &scripts {
            send(connections, &none(), Some(script), false).await?;
        }
        if !scripts.is_empty() {
            let cluster = SettingsCopy::of_cluster(connections).await.map_err(Error::from)?;
            report.lost_scripts = count_absent(&scripts, &cluster);
        }
        let Some(mut users) = users else { return Ok(report) };
        let sent =
            send(connections, &SavedSettings { users: Some(users.clone()), ..none() }, None, false)
                .await;
        report.kept_users =
            sent.context("the users come last, and may be in force: try a password of the backup")?;
        users.retain(|name, _| !report.kept_users.contains(name));
        report.restored.remove(&SettingKind::Users);
        if !users.is_empty() {
            report.restored.insert(SettingKind::Users, users_line(users.keys()));
        }
        if users.contains_key(DEFAULT_USER) {
            eprintln!("note: the user default now has the password and the rights of the backup");
        }
        Ok(report)
    }
}

fn users_line<'a>(names: impl Iterator<Item = &'a String>) -> String {
    format!("users: {}", Vec::from_iter(names.map(String::as_str)).join(", "))
}

/// Returns the users that are kept.
async fn send(
    connections: &Connections<'_>,
    settings: &SavedSettings,
    script: Option<&Bytes>,
    dry_run: bool,
) -> anyhow::Result<Vec<String>> {
    let (json, scripts) = (serde_json::to_string(settings)?, Vec::from_iter(script.cloned()));
    let message = pb::RestoreSettingsRequest { json, scripts, dry_run };
    let call =
        async |mut admin: Admin, request: tonic::Request<_>| admin.restore_settings(request).await;
    Ok(connections.order(message, "restored", call).await?.kept_users)
}
