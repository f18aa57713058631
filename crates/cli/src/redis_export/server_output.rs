//! Copies into a running server or cluster. Small values go in pipelines of `RESTORE`. A large one is built under
//! another name and then renamed, so it appears whole, and no command but that of a document stalls the server.
//!
//! That name is `raftcache-export:*`, and expires ten minutes after an interruption. A document must fit the server's
//! `proto-max-bulk-len`. A server before Redis 7.4 or Valkey 9 gets a hash without the TTLs of its fields.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use raftcache_core::rdb::RdbDialect;
use raftcache_core::types::CollectionType;
use raftcache_core::types::database::{DATABASES, Database, key_in_slot};
use raftcache_core::types::slot::slot_of;
use redis::Value;

use super::ExportOutput;
use super::clock_check::check_clocks;
use super::encoding::{
    ValueCommands, field_ttl_commands, loses_field_ttls, module_type, pages, payload,
    payload_bytes, ttl_command,
};
use super::totals::{ExportResult, ExportTotals};
use crate::cluster_clock;
use crate::cluster_snapshot::SnapshotKey;
use crate::connection::target::Target;
use crate::exit::Error;
use crate::redis_server::connection::{RedisConnection, command, error_text};
use crate::redis_server::libraries::ServerLibraries;
use crate::redis_server::masters::RedisMasters;
use crate::redis_server::url::RedisServer;

/// The largest value that goes in one command.
const RESTORE_BYTES_MAX: u64 = 4 << 20;
/// The TTL of an unfinished value. Each pipeline renews it.
const STAGING_TTL_S: &str = "600";
/// The least time for one pipeline of a large value. A document comes in one command, whatever its size.
const STAGING_TIMEOUT: Duration = Duration::from_secs(60);

/// The properties of one master at the start.
struct MasterProfile {
    dialect: RdbDialect,
    evicted: u64,
    has_documents: bool,
    /// The filters of valkey-bloom and Kvrocks do not count.
    has_filters: bool,
}

impl MasterProfile {
    async fn read(master: &mut RedisConnection) -> anyhow::Result<Self> {
        let info = master.info("default").await?;
        let field = |name: &str| info.lines().find_map(|line| line.strip_prefix(name));
        let is_replica = field("role:") == Some("slave");
        ensure!(
            !is_replica,
            Error::Usage("--to: the server is a replica; name its master".to_owned())
        );
        let dialect = match (master.knows(command!["HPEXPIREAT"]).await?, field("valkey_version:"))
        {
            (false, _) => RdbDialect::Portable,
            (true, Some(_)) => RdbDialect::Valkey,
            (true, None) => RdbDialect::Redis,
        };
        let evicted = field("evicted_keys:").and_then(|count| count.parse().ok()).unwrap_or(0);
        let has_documents = master.knows(command!["JSON.SET"]).await?;
        let has_filters = master.knows(command!["BF.LOADCHUNK"]).await?;
        Ok(MasterProfile { dialect, evicted, has_documents, has_filters })
    }

    /// Says why the master cannot hold a value of this key's type.
    fn check_type(&self, key: &SnapshotKey) -> Result<(), &'static str> {
        match module_type(key) {
            Some(CollectionType::Json) if !self.has_documents => {
                Err("it is a JSON document, and the server lacks RedisJSON or valkey-json")
            }
            Some(CollectionType::Bloom) if !self.has_filters => Err(
                "it is a Bloom filter, and the server lacks RedisBloom; other filters hash differently",
            ),
            _ => Ok(()),
        }
    }
}

pub(super) struct ServerOutput<'a> {
    masters: RedisMasters<'a>,
    profiles: Vec<MasterProfile>,
    /// By master and database: the answer to `SELECT`, if that is an error.
    refusals: BTreeMap<(usize, u32), Option<String>>,
    replaces: bool,
}

impl<'a> ServerOutput<'a> {
    pub async fn connect(
        server: &'a RedisServer,
        target: &Target,
        replaces: bool,
    ) -> anyhow::Result<Self> {
        if let Some(number) = server.database.filter(|number| Database::new(*number).is_none()) {
            let last = DATABASES - 1;
            bail!(Error::Usage(format!(
                "--to: the cluster has no database {number}, only 0 to {last}"
            )));
        }
        let (masters, mut profiles) = (RedisMasters::discover(server).await?, Vec::new());
        for master in masters.all() {
            profiles.push(MasterProfile::read(&mut masters.connect(master).await?).await?);
        }
        Box::pin(check_clocks(&masters, target)).await?;
        Ok(ServerOutput { masters, profiles, refusals: BTreeMap::new(), replaces })
    }

    /// Why the master cannot hold keys of this database.
    async fn refusal(&mut self, master: usize, database: u32) -> anyhow::Result<Option<String>> {
        if database != 0 && !self.refusals.contains_key(&(master, database)) {
            let select = [command!["SELECT", database.to_string()]];
            let replies = self.masters.connect(master).await?.pipeline(&select).await?;
            self.refusals.insert((master, database), first_error(&replies)?);
        }
        Ok(self.refusals.get(&(master, database)).cloned().flatten())
    }
}

impl ExportOutput for ServerOutput<'_> {
    async fn write_libraries(
        &mut self,
        libraries: BTreeMap<Bytes, Bytes>,
        totals: &mut ExportTotals,
    ) -> anyhow::Result<()> {
        let mut failures = BTreeMap::new();
        for master in self.masters.all().filter(|_| !libraries.is_empty()) {
            let connection = self.masters.connection(master, 0).await?;
            let loaded = load_libraries(connection, &libraries, self.replaces).await;
            failures.extend(
                loaded.context(
                    "cannot copy the function libraries; --skip-functions leaves them out",
                )?,
            );
        }
        for name in libraries.keys() {
            totals.record_library(name, failures.remove(name).unwrap_or(ExportResult::Exported))?;
        }
        Ok(())
    }

    async fn write_keys(
        &mut self,
        keys: Vec<SnapshotKey>,
        totals: &mut ExportTotals,
    ) -> anyhow::Result<()> {
        for ((master, database), keys) in self.masters.route(keys) {
            if let Some(error) = self.refusal(master, database).await? {
                keys.iter().try_for_each(|key| totals.record(key, refused(&error)))?;
                continue;
            }
            let (profile, replaces) = (&self.profiles[master], self.replaces);
            let connection = self.masters.connection(master, database).await?;
            MasterWriter { connection, profile, replaces }.write(&keys, totals).await?;
        }
        Ok(())
    }

    async fn finish(self, totals: &mut ExportTotals) -> anyhow::Result<()> {
        for (master, before) in self.profiles.iter().enumerate() {
            let after = MasterProfile::read(&mut self.masters.connect(master).await?).await?;
            totals.evicted += after.evicted.saturating_sub(before.evicted);
        }
        self.masters.check_unchanged().await
    }
}

/// Returns the libraries that the master did not take.
async fn load_libraries(
    master: &mut RedisConnection,
    libraries: &BTreeMap<Bytes, Bytes>,
    replaces: bool,
) -> anyhow::Result<Vec<(Bytes, ExportResult)>> {
    let (mut existing, mut failures) = (ServerLibraries::new(), Vec::new());
    master.add_libraries(&mut existing).await?;
    for (name, code) in libraries {
        if !replaces && existing.get(name).is_some_and(|codes| !codes.contains(code)) {
            failures.push((name.clone(), ExportResult::Present));
            continue;
        }
        let replies = master.pipeline(&[command!["FUNCTION", "LOAD", "REPLACE", code]]).await?;
        failures.extend(first_error(&replies)?.map(|error| (name.clone(), refused(&error))));
    }
    Ok(failures)
}

/// The first error among the replies. Fails if the following keys would get it too.
fn first_error(replies: &[Value]) -> anyhow::Result<Option<String>> {
    let Some(error) = replies.iter().find_map(error_text) else { return Ok(None) };
    // The reply to an unknown command quotes the value.
    let problem =
        format!("the server answers {}", error.split(", with args").next().unwrap_or_default());
    match error.split(' ').next().unwrap_or_default() {
        "NOPERM" if error.contains(" to run the ") => bail!(Error::Denied(problem)),
        "ERR" if error.contains("unknown command") => bail!(problem),
        "OOM" => bail!(problem),
        "ASK" | "MISCONF" | "MOVED" | "NOREPLICAS" | "READONLY" => {
            bail!(Error::Unavailable(problem))
        }
        _ => Ok(Some(error)),
    }
}

fn refused(error: &str) -> ExportResult {
    match error.starts_with("BUSYKEY") {
        true => ExportResult::Present,
        false => ExportResult::Failed(format!("the server answers {error}")),
    }
}

/// Writes to one database of one master.
struct MasterWriter<'a> {
    connection: &'a mut RedisConnection,
    profile: &'a MasterProfile,
    replaces: bool,
}

impl MasterWriter<'_> {
    async fn write(
        &mut self,
        keys: &[SnapshotKey],
        totals: &mut ExportTotals,
    ) -> anyhow::Result<()> {
        let (mut restores, mut bytes) = (Vec::new(), 0);
        for key in keys {
            match self.restore_command(key) {
                Ok(Some(restore)) => {
                    bytes += restore.iter().map(Bytes::len).sum::<usize>();
                    restores.push((key, restore));
                }
                Ok(None) => totals.record(key, self.write_staged(key).await?)?,
                Err(failure) => totals.record(key, failure)?,
            }
            if bytes as u64 > RESTORE_BYTES_MAX {
                self.restore_all(std::mem::take(&mut restores), totals).await?;
                bytes = 0;
            }
        }
        self.restore_all(restores, totals).await
    }

    async fn restore_all(
        &mut self,
        restores: Vec<(&SnapshotKey, Vec<Bytes>)>,
        totals: &mut ExportTotals,
    ) -> anyhow::Result<()> {
        let (keys, restores): (Vec<_>, Vec<_>) = restores.into_iter().unzip();
        for (key, reply) in keys.into_iter().zip(self.connection.pipeline(&restores).await?) {
            let result = match first_error(&[reply])?.map(|error| refused(&error)) {
                None => self.written(key),
                // Kvrocks has documents, but not their payloads.
                Some(ExportResult::Failed(_)) if module_type(key) == Some(CollectionType::Json) => {
                    self.write_staged(key).await?
                }
                Some(failure) => failure,
            };
            totals.record(key, result)?;
        }
        Ok(())
    }

    /// `None` if the value needs ordinary commands.
    fn restore_command(&self, key: &SnapshotKey) -> Result<Option<Vec<Bytes>>, ExportResult> {
        self.profile.check_type(key).map_err(|why| ExportResult::Failed(why.to_owned()))?;
        if payload_bytes(key) > RESTORE_BYTES_MAX {
            return Ok(None);
        }
        let Some(payload) = payload(key, self.profile.dialect)? else { return Ok(None) };
        let mut restore =
            command!["RESTORE", key.name(), key.expire_at_ms().unwrap_or(0).to_string()];
        restore.extend([Bytes::from(payload), "ABSTTL".into()]);
        restore.extend(self.replaces.then(|| Bytes::from("REPLACE")));
        Ok(Some(restore))
    }

    fn written(&self, key: &SnapshotKey) -> ExportResult {
        if !loses_field_ttls(key, self.profile.dialect) {
            return ExportResult::Exported;
        }
        let why = "it is copied without the TTLs of its fields, which need Redis 7.4 or Valkey 9";
        ExportResult::Failed(why.to_owned())
    }

    async fn write_staged(&mut self, key: &SnapshotKey) -> anyhow::Result<ExportResult> {
        let prefix = format!("raftcache-export:{:016x}:{{", rand::random::<u64>());
        let staging = [prefix.as_bytes(), &key_in_slot(slot_of(key.name())), b"}"].concat();
        let result = match self.stage(key, &staging).await {
            Ok(None) => self.publish(key, &staging).await,
            Ok(Some(failure)) => Ok(failure),
            Err(error) => Err(error),
        };
        let removed = self.connection.pipeline(&[command!["UNLINK", staging]]).await;
        let result = result?;
        first_error(&removed?)?;
        Ok(result)
    }

    /// Builds the value under the name `staging`. Returns the key's result if that fails.
    async fn stage(
        &mut self,
        key: &SnapshotKey,
        staging: &[u8],
    ) -> anyhow::Result<Option<ExportResult>> {
        let ValueCommands { commands, length_command, length } =
            match ValueCommands::new(key, staging) {
                Ok(value) => value,
                Err(error) => return Ok(Some(error.into())),
            };
        if let Some(failure) = self.send(commands, staging).await? {
            return Ok(Some(failure));
        }
        // After an eviction the later pages would have made a new, shorter value.
        if self.connection.ask(command![length_command, staging]).await?
            != Value::Int(length as i64)
        {
            return Ok(Some(ExportResult::Failed(
                "the server removed the unfinished value".to_owned(),
            )));
        }
        match self.profile.dialect {
            RdbDialect::Portable => Ok(None),
            _ => self.send(field_ttl_commands(key, staging), staging).await,
        }
    }

    async fn send(
        &mut self,
        commands: impl Iterator<Item = Vec<Bytes>>,
        staging: &[u8],
    ) -> anyhow::Result<Option<ExportResult>> {
        let mut connection = self.connection.clone();
        connection.timeout = connection.timeout.max(STAGING_TIMEOUT);
        for mut page in pages(commands) {
            // Right after the command that may create the key.
            page.insert(1, command!["EXPIRE", staging, STAGING_TTL_S]);
            if let Some(error) = first_error(&connection.pipeline(&page).await?)? {
                return Ok(Some(refused(&error)));
            }
        }
        Ok(None)
    }

    async fn publish(&mut self, key: &SnapshotKey, staging: &[u8]) -> anyhow::Result<ExportResult> {
        // Not in one pipeline: after a refusal the key would appear with the TTL of the staging.
        self.connection.ask(ttl_command(key, staging)).await?;
        let rename = if self.replaces { "RENAME" } else { "RENAMENX" };
        let replies = self.connection.pipeline(&[command![rename, staging, key.name()]]).await?;
        Ok(match first_error(&replies)? {
            None if replies == [Value::Int(0)] => ExportResult::Present,
            None => self.written(key),
            // As `RESTORE` does with a deadline in the past.
            Some(_) if key.is_expired_at(cluster_clock::now_ms()) => {
                let verb = if self.replaces { "UNLINK" } else { "EXISTS" };
                match self.connection.ask(command![verb, key.name()]).await? {
                    Value::Int(1) if !self.replaces => ExportResult::Present,
                    _ => ExportResult::Exported,
                }
            }
            Some(error) => refused(&error),
        })
    }
}
