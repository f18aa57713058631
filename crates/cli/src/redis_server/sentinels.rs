//! Finds the master behind a Sentinel's address (<https://redis.io/docs/latest/develop/reference/sentinel-clients/>).

use std::io::{self, Write as _, stderr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures_util::future::join_all;
use raftcache_client::Security;
use redis::Value;

use super::address_of;
use super::connection::{RedisConnection, UNEXPECTED, array, bulk, command, field};
use super::url::RedisServer;
use crate::exit::Error;

const OTHER_SENTINELS_MAX: usize = 15;
/// For the Sentinels beside the URL's. All are asked, so one that hangs delays each answer by this time.
const SENTINEL_TIMEOUT: Duration = Duration::from_secs(2);

/// The arguments that apply only if the URL names a Sentinel.
#[derive(Clone, Debug)]
pub(super) struct SentinelAccess {
    pub master_name: Option<String>,
    pub login: Option<Security>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct NamedMaster {
    /// Grows with each failover.
    pub epoch: u64,
    pub address: String,
}

/// The Sentinels of one master.
#[derive(Debug)]
pub(crate) struct SentinelGroup {
    /// The Sentinel of the URL, with the login that it accepts.
    seed: RedisServer,
    others: Vec<String>,
    master_name: String,
}

fn text_of(reply: &Value) -> anyhow::Result<String> {
    Ok(String::from_utf8_lossy(&bulk(reply)?).replace(char::is_control, " "))
}

fn text_field(map: &Value, name: &str) -> anyhow::Result<String> {
    text_of(field(array(map)?, name).context(UNEXPECTED)?)
}

async fn is_sentinel(server: &mut RedisConnection) -> anyhow::Result<bool> {
    let info = server.info("server").await?;
    Ok(info.lines().any(|line| matches!(line, "redis_mode:sentinel" | "server_mode:sentinel")))
}

impl RedisServer {
    /// The master that this Sentinel names, or this server if it is no Sentinel.
    pub async fn resolve(mut self) -> anyhow::Result<Self> {
        let Some(seed) = Box::pin(self.as_sentinel()).await? else {
            let RedisServer { flag, address, sentinel_access: access, .. } = &self;
            ensure!(
                access.master_name.is_none() && access.login.is_none(),
                Error::Usage(format!(
                    "{flag}: {address} is no Sentinel; leave out master_name and {flag}-sentinel-password-file"
                ))
            );
            return Ok(self);
        };
        let group = Box::pin(SentinelGroup::discover(seed)).await?;
        self.address = Box::pin(group.master()).await?.address;
        let found = format!(
            "the Sentinel {} names {} as the master {}",
            group.seed.address, self.address, group.master_name
        );
        let check = async {
            let info = self.connect(&self.address, 0).await?.info("replication").await?;
            ensure!(
                info.lines().any(|line| line == "role:master"),
                Error::Unavailable("it is no master; try again after the failover".to_owned())
            );
            anyhow::Ok(())
        };
        Box::pin(check).await.with_context(|| found.clone())?;
        // Hides `BrokenPipe`, which would end the unfinished command with exit code 0.
        writeln!(stderr(), "{found}").map_err(io::Error::other)?;
        self.sentinels = Some(Arc::new(group));
        Ok(self)
    }

    /// This server with a login that it accepts, if it is a Sentinel. Sentinels often lack their master's password.
    async fn as_sentinel(&self) -> anyhow::Result<Option<RedisServer>> {
        let mut seed = self.clone();
        seed.login = self.sentinel_access.login.as_ref().unwrap_or(&self.login).clone();
        let asked = async { is_sentinel(&mut seed.connect(&self.address, 0).await?).await };
        let asked = Box::pin(asked).await;
        let refusal = match asked {
            Ok(is_sentinel) => return Ok(is_sentinel.then_some(seed)),
            Err(error) if matches!(error.downcast_ref(), Some(Error::Denied(_))) => error,
            Err(error) => return Err(error),
        };
        seed.login = Security::default();
        let Ok(mut anonymous) = seed.connect(&self.address, 0).await else { return Err(refusal) };
        if matches!(is_sentinel(&mut anonymous).await, Ok(true)) {
            return Ok(Some(seed));
        }
        // Without a login, Valkey does not show whether it is a Sentinel.
        bail!(Error::Denied(format!(
            "{refusal} (a Sentinel's own password belongs in {}-sentinel-password-file)",
            self.flag
        )))
    }
}

impl SentinelGroup {
    async fn discover(seed: RedisServer) -> anyhow::Result<Self> {
        let mut sentinel = seed.connect(&seed.address, 0).await?;
        let master_name = Self::choose_name(&seed, &mut sentinel).await?;
        let listed = sentinel.ask(command!["SENTINEL", "SENTINELS", master_name]).await?;
        let mut others = Vec::new();
        for other in array(&listed)?.iter().take(OTHER_SENTINELS_MAX) {
            others.push(address_of(&text_field(other, "ip")?, &text_field(other, "port")?));
        }
        Ok(SentinelGroup { seed, others, master_name })
    }

    async fn choose_name(
        seed: &RedisServer,
        sentinel: &mut RedisConnection,
    ) -> anyhow::Result<String> {
        let wanted = seed.sentinel_access.master_name.as_ref();
        if let Some(name) = wanted {
            let master =
                sentinel.ask(command!["SENTINEL", "GET-MASTER-ADDR-BY-NAME", name]).await?;
            if master != Value::Nil {
                return Ok(name.clone());
            }
        }
        let masters = sentinel.ask(command!["SENTINEL", "MASTERS"]).await?;
        let names = array(&masters)?.iter().map(|master| text_field(master, "name"));
        let mut names = names.collect::<anyhow::Result<Vec<_>>>()?;
        names.sort();
        let problem = match (wanted, &names[..]) {
            (_, []) => "knows no master".to_owned(),
            (None, [only]) => return Ok(only.clone()),
            (None, _) => {
                format!("knows the masters {}; add ?master_name=NAME to the URL", names.join(", "))
            }
            (Some(name), _) => format!("knows no master {name}, only {}", names.join(", ")),
        };
        bail!(Error::Usage(format!("{}: the Sentinel {} {problem}", seed.flag, seed.address)))
    }

    /// The answer with the latest epoch: a Sentinel that was cut off with its master still names that one.
    ///
    /// # Errors
    /// That of the URL's Sentinel, if none names a master.
    pub async fn master(&self) -> anyhow::Result<NamedMaster> {
        let others = self
            .others
            .iter()
            .map(|address| tokio::time::timeout(SENTINEL_TIMEOUT, Box::pin(self.ask(address))));
        let (first, others) =
            tokio::join!(Box::pin(self.ask(&self.seed.address)), join_all(others));
        let latest = others.into_iter().flatten().flatten().max_by_key(|master| master.epoch);
        match latest {
            Some(latest) if first.as_ref().is_ok_and(|first| first.epoch >= latest.epoch) => first,
            Some(latest) => Ok(latest),
            None => first,
        }
    }

    async fn ask(&self, address: &str) -> anyhow::Result<NamedMaster> {
        let name = &self.master_name;
        let mut sentinel = self.seed.connect(address, 0).await?;
        // During a failover, this reply has the new epoch with the old address.
        let state = sentinel.ask(command!["SENTINEL", "MASTER", name]).await?;
        let epoch = text_field(&state, "config-epoch")?.parse::<u64>().context(UNEXPECTED)?;
        let master = sentinel.ask(command!["SENTINEL", "GET-MASTER-ADDR-BY-NAME", name]).await?;
        let [host, port] = array(&master)? else { bail!(UNEXPECTED) };
        Ok(NamedMaster { epoch, address: address_of(&text_of(host)?, &text_of(port)?) })
    }
}
