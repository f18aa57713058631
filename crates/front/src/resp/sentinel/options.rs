//! Section `sentinel`.

use std::path::PathBuf;

use raftcache_base::auth::{self, AuthSettings, Authenticator, SourceError, User};
use raftcache_base::metrics::Metrics;
use raftcache_base::runtime::secret::Secret;
use raftcache_base::runtime::task::spawn_blocking;
use serde::{Deserialize, Serialize};

/// The answers to Sentinel clients: section `sentinel`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SentinelOptions {
    /// The names that `SENTINEL MASTERS` lists. redis-py looks for its name there. The other subcommands take any name.
    /// Allowed: a list, or names with commas or spaces between them.
    pub master_names: String,
    /// Password of `listen.sentinel`. Without one, that port serves every client, also in a cluster with users.
    /// Allowed: text.
    pub password: Secret,
    /// A file with `sentinel.password` on one line.
    pub password_file: PathBuf,
}

impl Default for SentinelOptions {
    fn default() -> Self {
        SentinelOptions {
            master_names: "mymaster".to_owned(),
            password: Secret::default(),
            password_file: PathBuf::new(),
        }
    }
}

impl SentinelOptions {
    /// Blocks on the device.
    ///
    /// # Errors
    /// Both settings are given, or the file is unusable.
    pub fn read_password(&self) -> Result<Option<Vec<u8>>, SourceError> {
        auth::read_password("sentinel.password", &self.password, &self.password_file)
    }

    /// The check of the Sentinel port's password; `None` without one.
    ///
    /// # Errors
    /// Fails as `read_password` does, and if a user may not have the password.
    pub async fn authenticator(&self, metrics: &Metrics) -> anyhow::Result<Option<Authenticator>> {
        let options = self.clone();
        let hashed = spawn_blocking(move || -> anyhow::Result<Option<User>> {
            let Some(password) = options.read_password()? else { return Ok(None) };
            let user = User::open_default().with_rules([&[b">", &password[..]].concat()[..]]);
            user.map(Some).map_err(|problem| anyhow::anyhow!("sentinel.password: {problem}"))
        });
        Ok(hashed.await??.map(|user| {
            let auth = Authenticator::new(&AuthSettings::default(), metrics);
            auth.install(vec![user]);
            auth
        }))
    }
}
