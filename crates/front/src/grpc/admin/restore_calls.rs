//! The calls around the keys of a restore: their capacity, and the saved settings (docs/adr/0027-backups.md).

use std::time::Duration;

use bytes::Bytes;
use raftcache_admin_model::{SavedSettings, staying_shards};
use raftcache_base::auth::{User, UserChange};
use raftcache_base::metrics::event_log::OrderOutcome;
use raftcache_base::runtime::clock::{Clock as _, Instant, SystemClock, now};
use raftcache_client::pb;
use raftcache_core::acl::{Denial, OrderRight, Rights};
use raftcache_core::cluster::backup_state::{BackupCommand, RESERVATION_MS};
use raftcache_core::cluster::capacity::restore_limits;
use raftcache_core::cluster::eviction_config::EvictionChange;
use raftcache_core::cluster::keyspace_events::KeyspaceEvents;
use raftcache_core::cluster::machine::Order;
use raftcache_core::cluster::stored_users::{StoredUsers, USERS_BYTES_MAX, UserRecord};
use raftcache_core::types::script::ScriptSource;
use raftcache_core::types::{Error, Level, Reason, SLOTS};
use raftcache_service::{Import, Imported};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::{AdminGrpc, call_outcomes};
use crate::admin::order_event::OrderSummary;
use crate::admin::order_wording::{enumerate, named};
use crate::grpc::rpc_access::sender;
use crate::grpc::service::deadline;
use crate::grpc::{import, import_keys};
use crate::validate::invalid;

/// Escapes can double the users, and the other settings are small.
const JSON_BYTES_MAX: usize = 3 * USERS_BYTES_MAX;
const LIMIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

fn parse(json: &str) -> Result<SavedSettings, Error> {
    if json.len() > JSON_BYTES_MAX {
        return Err(invalid(
            "json",
            format!("has {} bytes, more than {JSON_BYTES_MAX}", json.len()),
        ));
    }
    serde_json::from_str(json).map_err(|error| invalid("json", error.to_string()))
}

/// Each setting needs the right to the command that changes it.
fn check_rights(
    rights: &Rights,
    settings: &SavedSettings,
    has_scripts: bool,
) -> Result<(), Denial> {
    rights.check_order(OrderRight::RESTORE)?;
    let others = SavedSettings { users: None, scripts: None, ..settings.clone() };
    let lines: [(bool, &[&'static str]); 3] = [
        (others != SavedSettings::default(), &["config", "set", "", ""]),
        (has_scripts, &["script", "load", ""]),
        (settings.users.is_some(), &["acl", "setuser", ""]),
    ];
    lines
        .into_iter()
        .filter(|(is_needed, _)| *is_needed)
        .try_for_each(|(_, line)| rights.check_line(line))
}

fn summary(settings: &SavedSettings, has_scripts: bool, dry_run: bool) -> OrderSummary {
    let parts = [
        settings.policy.as_ref().map(|policy| format!("the eviction policy {policy}")),
        settings.size.map(|_| "the cache size".to_owned()),
        settings.hot_keys.map(|_| "the hot-key settings".to_owned()),
        settings.keyspace_events.as_ref().map(|_| "the keyspace notifications".to_owned()),
        settings.pop_delivery.map(|delivery| format!("the pop delivery {delivery}")),
        settings.on_majority_loss.map(|action| format!("on-majority-loss {action}")),
        has_scripts.then(|| "scripts".to_owned()),
        settings.users.as_ref().map(|users| named("user", &Vec::from_iter(users.keys()))),
    ];
    let parts = enumerate(parts.iter().flatten(), "no setting");
    match dry_run {
        true => OrderSummary::step(format!("plan to restore {parts}")),
        false => OrderSummary::new(format!("restore {parts}")),
    }
}

impl AdminGrpc {
    pub(super) async fn restore_batch(
        &self,
        method: &str,
        request: Request<pb::RestoreRequest>,
        check: fn(pb::RestoreRequest, &MetadataMap) -> Result<Import, Error>,
    ) -> Result<Imported, Status> {
        let line = format!("{method} of {} keys", request.get_ref().entries.len());
        let (call, message) = self.split_as(request, line);
        let event = self.audit(&call).await?.begin(OrderSummary::batch("restore a batch of keys"));
        let import = check(message, &call.metadata);
        let imported = async { self.admin.import(import?, call.deadline).await }.await;
        event.end_with(imported, call_outcomes::of_restore).map_err(|error| self.refused(&error))
    }

    pub(super) async fn import_batch(
        &self,
        request: Request<pb::ImportKeysRequest>,
    ) -> Result<Response<pb::ImportKeysResponse>, Status> {
        let keys = request.get_ref().entries.len();
        let (call, message) = self.split_as(request, format!("ImportKeys of {keys} keys"));
        let event = self.audit(&call).await?.begin(match keys {
            0 => OrderSummary::step("prepare an import"),
            _ => OrderSummary::batch("import a batch of keys"),
        });
        let run =
            import_keys::run(&self.front, &*self.admin, message, &call.metadata, call.deadline);
        let answer = event.end_with(run.await, call_outcomes::of_import);
        Ok(self.answer(answer.map_err(|error| self.refused(&error))?))
    }

    pub(super) async fn check_restore(
        &self,
        request: Request<pb::RestoreCheckRequest>,
    ) -> Result<Response<pb::RestoreCheckResponse>, Status> {
        let line = format!("RestoreCheck of {} keys", request.get_ref().keys.len());
        let (call, message) = self.split_as(request, line);
        self.audit(&call).await?;
        let database = import::database(&call.metadata).map_err(|error| self.refused(&error))?;
        import::check_counts(&message).map_err(|error| self.refused(&error))?;
        let mut answer = pb::RestoreCheckResponse::default();
        if message.keys.is_empty() {
            let fit = self.admin.check_import(&message.slot_bytes, &message.slot_keys).await;
            answer.json = self.json(Ok(fit))?;
        } else {
            let keys = Vec::from_iter(message.keys.into_iter().map(|key| database.stored_key(key)));
            let exist = self.admin.exist(&keys, call.deadline).await;
            answer.exist = exist.map_err(|error| self.refused(&error))?;
        }
        Ok(self.answer(answer))
    }

    pub(super) async fn reserve_memory(
        &self,
        request: Request<pb::RestoreReserveRequest>,
    ) -> Result<Response<pb::RestoreReserveResponse>, Status> {
        let (call, message) = self.split_as(request, "RestoreReserve".to_owned());
        let origin = self.audit(&call).await?;
        let event = origin.begin(OrderSummary::step("change the memory reserved for a restore"));
        event.end(self.change_reservation(message, call.deadline).await)
    }

    async fn change_reservation(
        &self,
        pb::RestoreReserveRequest { slot_bytes, renew }: pb::RestoreReserveRequest,
        deadline: Instant,
    ) -> Result<Response<pb::RestoreReserveResponse>, Status> {
        if ![0, usize::from(SLOTS)].contains(&slot_bytes.len()) {
            let problem = format!("has {} numbers, not {SLOTS}", slot_bytes.len());
            return Err(self.refused(&invalid("slot_bytes", problem)));
        }
        let renewal =
            BackupCommand::Renew { until_unix_ms: SystemClock.wall_ms() + RESERVATION_MS };
        let answer = |reserved| self.answer(pb::RestoreReserveResponse { reserved });
        let first = if renew { renewal } else { BackupCommand::Release };
        let table = self.order_backup(first, deadline).await?;
        if renew || slot_bytes.is_empty() {
            return Ok(answer(renew && table.backups.reservation(SystemClock.wall_ms()).is_some()));
        }
        let held = self.admin.usage().await.bytes();
        let Some(limits) = restore_limits(&self.admin.table(), &held, &slot_bytes) else {
            return Ok(answer(false));
        };
        // The release is applied, so no later failure is a rejection (INV-5).
        let order = async |command: BackupCommand| {
            let ordered = self.admin.order(Order::Backup(command), deadline).await;
            ordered
                .map_err(|error| self.refused(&Reason::Lost { detail: error.to_string() }.into()))
        };
        order(BackupCommand::Begin { shards: limits.len() }).await?;
        for (&shard, &bytes) in &limits {
            order(BackupCommand::Reserve { shard, bytes }).await?;
        }
        let table = order(renewal).await?;
        if !table.backups.covers(&limits, SystemClock.wall_ms()) {
            return Ok(answer(false));
        }
        while now() < deadline {
            let (usage, table) = (self.admin.usage().await, self.admin.table());
            if table.pressure_prevents(&limits) {
                order(BackupCommand::Release).await?;
                return Ok(answer(false));
            }
            if limits.iter().all(|(shard, bytes)| {
                !table.shards.contains_key(shard) || usage.has_limit(*shard, *bytes)
            }) {
                return Ok(answer(true));
            }
            tokio::time::sleep(LIMIT_POLL_INTERVAL).await;
        }
        Err(self.refused(&Reason::DeadlineAfterPropose.into()))
    }

    pub(super) async fn apply_settings(
        &self,
        request: Request<pb::RestoreSettingsRequest>,
    ) -> Result<Response<pb::RestoreSettingsResponse>, Status> {
        let kept_users =
            self.apply_checked(&request).await.map_err(|error| self.refused(&error))?;
        Ok(self.answer(pb::RestoreSettingsResponse { kept_users }))
    }

    /// Returns the users that are kept.
    async fn apply_checked(
        &self,
        request: &Request<pb::RestoreSettingsRequest>,
    ) -> Result<Vec<String>, Error> {
        let pb::RestoreSettingsRequest { json, scripts, dry_run } = request.get_ref();
        let settings = parse(json)?;
        let names = Vec::from_iter(settings.users.iter().flat_map(|users| users.keys()));
        let order = format!(
            "RestoreSettings with dry_run: {dry_run}, policy: {:?}, size: {:?}, scripts: {}, users: {names:?}",
            settings.policy,
            settings.size,
            scripts.len()
        );
        let check = |rights: &Rights| check_rights(rights, &settings, !scripts.is_empty());
        let sender = sender(request.metadata().as_ref(), request.extensions());
        let (origin, caller) = sender.audit_if(self.admin.auth(), check, order).await?;
        let mut event = origin.begin(summary(&settings, !scripts.is_empty(), *dry_run));
        let kept = self.apply_authorized(request, settings, caller.as_deref()).await;
        if let Err(Error { reason: Reason::InvalidArgument { field: "users", .. }, .. }) = &kept {
            // The problem may quote a rule with a password.
            event.set_outcome((OrderOutcome::Rejected, "the users are invalid".to_owned()));
            return kept;
        }
        event.end_with(kept, |kept| {
            (!dry_run && !kept.is_empty())
                .then(|| (OrderOutcome::Done, format!("{} stayed unchanged", named("user", kept))))
        })
    }

    async fn apply_authorized(
        &self,
        request: &Request<pb::RestoreSettingsRequest>,
        settings: SavedSettings,
        caller: Option<&User>,
    ) -> Result<Vec<String>, Error> {
        let pb::RestoreSettingsRequest { scripts, dry_run, .. } = request.get_ref();
        let table = self.admin.table();
        if table.shards.is_empty() || !self.admin.has_current_users() {
            return Err(Reason::NotReady.into());
        }
        if settings.on_majority_loss.is_some() {
            table.level.allows(Level::WAITING_BY_DEFAULT)?;
        }
        let events =
            settings.keyspace_events.as_deref().map(str::parse::<KeyspaceEvents>).transpose();
        let events = events.map_err(|why| invalid("keyspace_events", why))?;
        settings
            .hot_keys
            .map_or(Ok(()), |config| config.check())
            .map_err(|why| invalid("hot_keys", why))?;
        let eviction = settings.eviction_change(staying_shards(&table))?;
        let (users, kept) = self.users_to_restore(&settings, caller)?;
        let mut steps = Vec::new();
        steps.extend(
            (eviction != EvictionChange::default()).then_some(SettingChange::Eviction(eviction)),
        );
        steps.extend(settings.hot_keys.map(Order::SetHotKeys).map(SettingChange::Order));
        steps.extend(events.map(Order::SetKeyspaceEvents).map(SettingChange::Order));
        steps.extend(settings.pop_delivery.map(Order::SetPopDelivery).map(SettingChange::Order));
        steps.extend(
            settings.on_majority_loss.map(Order::SetOnMajorityLoss).map(SettingChange::Order),
        );
        steps.extend(scripts.iter().cloned().map(SettingChange::Script));
        steps.extend((!users.is_empty()).then_some(SettingChange::Users(users)));
        if *dry_run {
            return Ok(kept);
        }
        let deadline = deadline(&self.front, request.extensions());
        for (done, step) in steps.into_iter().enumerate() {
            self.change_setting(step, deadline).await.map_err(|error| match done {
                0 => error,
                // A part of the request is applied (INV-5).
                _ => Reason::Lost { detail: error.to_string() }.into(),
            })?;
        }
        Ok(kept)
    }

    async fn change_setting(&self, change: SettingChange, deadline: Instant) -> Result<(), Error> {
        let admin = &self.admin;
        match change {
            SettingChange::Eviction(change) => {
                admin.change_eviction(change, deadline).await.map(drop)
            }
            SettingChange::Order(order) => admin.order(order, deadline).await.map(drop),
            SettingChange::Script(text) => {
                admin.load_script(ScriptSource::new(text), deadline).await
            }
            SettingChange::Users(users) => {
                admin.change_users(UserChange::Replace { users }, deadline).await.map(drop)
            }
        }
    }

    /// Also returns the names of those that stay: a restore neither ends its caller's login, nor opens a closed user.
    fn users_to_restore(
        &self,
        settings: &SavedSettings,
        caller: Option<&User>,
    ) -> Result<(Vec<User>, Vec<String>), Error> {
        let (mut restored, mut kept) = (Vec::new(), Vec::new());
        let mut merged = StoredUsers::clone(&self.admin.table().users);
        for (name, rules) in settings.users.iter().flatten() {
            let user = User::parse_stored(name, rules)
                .map_err(|why| invalid("users", format!("{name:?}: {why}")))?;
            let is_closed =
                self.admin.auth().user(name.as_bytes()).is_some_and(|known| !known.is_open());
            if is_closed && (user.is_open() || caller.is_some_and(|caller| caller.name() == name)) {
                kept.push(name.clone());
            } else {
                merged
                    .records
                    .insert(name.clone(), UserRecord { rules: user.rules(), is_from_file: false });
                restored.push(user);
            }
        }
        merged.check().map_err(|why| invalid("users", why))?;
        Ok((restored, kept))
    }
}

/// One entry in the controller's log.
enum SettingChange {
    Eviction(EvictionChange),
    Order(Order),
    Script(Bytes),
    Users(Vec<User>),
}
