//! The TLS settings and the user of all clients: those in this process, and the programs that it starts.

use std::ffi::{OsStr, OsString};
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use raftcache_client::{Security, SecurityBuilder};

/// Time for `raftcache cert create`.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);
/// In the order of `ClientSettings::tls_values`.
const TLS_VARIABLES: [&str; 4] =
    ["RAFTCACHE_CACERT", "RAFTCACHE_CERT", "RAFTCACHE_KEY", "RAFTCACHE_TLS_SERVER_NAME"];

/// The flags of `raftcache` for a secured cluster.
#[derive(Clone, Default, clap::Args)]
#[command(next_help_heading = "TLS and user (the variables count only for a running cluster)")]
pub struct SecurityArgs {
    /// Connect with TLS (RAFTCACHE_TLS). A cluster that is started here gets TLS on all ports, mutual TLS between its
    /// nodes, and a password.
    #[arg(long)]
    pub tls: bool,
    /// A cluster that is started here gets a password, and no TLS.
    #[arg(long, conflicts_with_all = ["running", "tls"])]
    pub with_password: bool,
    /// The CA of the nodes' certificates; implies --tls (RAFTCACHE_CACERT).
    #[arg(long, value_name = "FILE", requires = "running")]
    cacert: Option<OsString>,
    /// The certificate of the clients (RAFTCACHE_CERT).
    #[arg(long, value_name = "FILE", requires = "running")]
    cert: Option<OsString>,
    /// Its key, unless --cert holds it (RAFTCACHE_KEY).
    #[arg(long, value_name = "FILE", requires = "running")]
    key: Option<OsString>,
    /// The name to expect in the nodes' certificates (RAFTCACHE_TLS_SERVER_NAME).
    #[arg(long, value_name = "NAME", requires = "running")]
    tls_server_name: Option<String>,
    /// The user; by default `default` (RAFTCACHE_USER).
    #[arg(long, requires = "running")]
    user: Option<String>,
    /// The password; other users of this machine can see a flag (RAFTCACHE_PASSWORD).
    #[arg(long, requires = "running", conflicts_with = "password_file")]
    password: Option<String>,
    /// A file that holds the password (RAFTCACHE_PASSWORD_FILE).
    #[arg(long, value_name = "FILE", requires = "running")]
    password_file: Option<PathBuf>,
}

impl std::fmt::Debug for SecurityArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SecurityArgs").field("tls", &self.tls).finish_non_exhaustive()
    }
}

/// How clients connect to a cluster. The default is plaintext without a user.
#[derive(Clone, Debug, Default)]
pub struct ClientSettings {
    pub security: Security,
    tls_values: [Option<OsString>; 4],
}

impl ClientSettings {
    /// For a cluster that runs already. A flag wins over its variable.
    ///
    /// # Errors
    /// If a file is missing or unusable.
    pub fn of_running(args: &SecurityArgs) -> Result<ClientSettings, raftcache_client::Error> {
        let builder = if args.tls { Security::builder().tls() } else { Security::builder() };
        let builder = args.cacert.iter().fold(builder, SecurityBuilder::ca_file);
        let builder = args.cert.iter().fold(builder, SecurityBuilder::cert_file);
        let builder = args.key.iter().fold(builder, SecurityBuilder::key_file);
        let builder = args.tls_server_name.iter().fold(builder, SecurityBuilder::server_name);
        let builder = args.user.iter().fold(builder, SecurityBuilder::user);
        let builder = args.password.iter().cloned().fold(builder, SecurityBuilder::password);
        let builder = args.password_file.iter().fold(builder, SecurityBuilder::password_file);
        let SecurityArgs { cacert, cert, key, tls_server_name, .. } = args.clone();
        let mut tls_values = [cacert, cert, key, tls_server_name.map(OsString::from)];
        for (value, name) in tls_values.iter_mut().zip(TLS_VARIABLES) {
            *value = value.take().or_else(|| std::env::var_os(name));
        }
        Ok(ClientSettings { security: builder.env().build()?, tls_values })
    }

    /// Creates a password in `dir`. Also returns the section for the nodes' configuration.
    pub(super) fn with_password(dir: &Path) -> anyhow::Result<(ClientSettings, String)> {
        let (builder, section) = create_password(dir)?;
        Ok((ClientSettings { security: builder.build()?, tls_values: Default::default() }, section))
    }

    /// Creates certificates and a password in `dir`. Also returns the sections for the nodes' configuration.
    pub(super) fn with_tls(binary: &Path, dir: &Path) -> anyhow::Result<(ClientSettings, String)> {
        let mut create = Command::new(binary);
        super::command::run(create.args(["cert", "create", "--dir"]).arg(dir), CREATE_TIMEOUT)?;
        let [ca, cert, key] = ["ca.crt", "node.crt", "node.key"].map(|name| dir.join(name));
        let (builder, auth) = create_password(dir)?;
        let sections = format!(
            "[tls]\ncert = {cert:?}\nkey = {key:?}\nca = {ca:?}\npeer = \"require\"\n{auth}"
        );
        let security = builder.ca_file(&ca).build()?;
        Ok((ClientSettings { security, tls_values: [Some(ca.into()), None, None, None] }, sections))
    }

    /// Replaces the variables that a program would inherit. An empty variable counts as not set.
    pub(crate) fn export<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        let (user, password) = self.security.credentials().unwrap_or_default();
        let tls_values = self.tls_values.iter().map(|value| value.as_deref().unwrap_or_default());
        command
            .envs(TLS_VARIABLES.into_iter().zip(tls_values))
            .env("RAFTCACHE_TLS", self.security.has_tls().to_string())
            .env("RAFTCACHE_USER", user)
            .env("RAFTCACHE_PASSWORD", OsStr::from_bytes(password))
            .env_remove("RAFTCACHE_PASSWORD_FILE")
    }
}

fn create_password(dir: &Path) -> anyhow::Result<(SecurityBuilder, String)> {
    let password = dir.join("password");
    let mut file =
        std::fs::File::options().write(true).create_new(true).mode(0o600).open(&password)?;
    writeln!(file, "{:032x}", rand::random::<u128>())?;
    let section = format!("[auth]\npassword_file = {password:?}\nrequired = true\n");
    Ok((Security::builder().password_file(password), section))
}
