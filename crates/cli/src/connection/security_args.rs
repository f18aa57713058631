//! The flags for TLS and credentials of every command that talks to a node.

use std::path::PathBuf;

use raftcache_base::auth::password::warning_of;
use raftcache_base::runtime::secret::Secret;
use raftcache_client::{Security, SecurityBuilder};

use crate::exit::Error;

/// An address with one of these turns TLS on.
const TLS_SCHEMES: [&str; 4] = ["https", "grpcs", "rediss", "tls"];
const HEADING: &str = "TLS and authentication";

// The client reads the variables, so that a flag wins over both variables of the password.
#[derive(Clone, Debug, Default, clap::Args)]
pub(crate) struct SecurityArgs {
    /// Use TLS. The next four flags and an https:// address imply it [env: RAFTCACHE_TLS]
    #[arg(long, help_heading = HEADING)]
    tls: bool,
    /// CA that verifies the nodes; the default is the system's CAs [env: RAFTCACHE_CACERT]
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    cacert: Option<PathBuf>,
    /// Client certificate; without a password, its common name is the user [env: RAFTCACHE_CERT]
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    cert: Option<PathBuf>,
    /// Its unencrypted private key, unless the certificate's file holds it [env: RAFTCACHE_KEY]
    #[arg(long = "key", value_name = "FILE", help_heading = HEADING)]
    private_key: Option<PathBuf>,
    /// Name in the nodes' certificates, if it is not their given or advertised host [env: RAFTCACHE_TLS_SERVER_NAME]
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    tls_server_name: Option<String>,
    /// Authenticate as this user; with only a password, as `default` [env: RAFTCACHE_USER]
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    user: Option<String>,
    /// That user's password. Other processes can see a flag [env: RAFTCACHE_PASSWORD]
    #[arg(long, allow_hyphen_values = true, help_heading = HEADING)]
    password: Option<Secret>,
    /// Read that password from a file; line ends and blank lines are ignored [env: RAFTCACHE_PASSWORD_FILE]
    #[arg(long, value_name = "FILE", conflicts_with = "password", help_heading = HEADING)]
    password_file: Option<PathBuf>,
}

impl SecurityArgs {
    /// Adds the flags to `builder` and reads the files. Removes the schemes of TLS from `addrs`.
    pub(crate) fn load(
        self,
        mut builder: SecurityBuilder,
        addrs: &mut [String],
    ) -> Result<Security, Error> {
        if strip_tls_schemes(addrs)? || self.tls {
            builder = builder.tls();
        }
        builder = self.cacert.into_iter().fold(builder, SecurityBuilder::ca_file);
        builder = self.cert.into_iter().fold(builder, SecurityBuilder::cert_file);
        builder = self.private_key.into_iter().fold(builder, SecurityBuilder::key_file);
        builder = self.tls_server_name.into_iter().fold(builder, SecurityBuilder::server_name);
        builder = self.user.into_iter().fold(builder, SecurityBuilder::user);
        builder = self.password.iter().map(Secret::expose).fold(builder, SecurityBuilder::password);
        builder = self.password_file.into_iter().fold(builder, SecurityBuilder::password_file);
        let security = builder.build().map_err(|error| Error::Usage(error.message))?;
        warn_of_password("the password", &security);
        Ok(security)
    }
}

pub(crate) fn warn_of_password(origin: &str, security: &Security) {
    if let Some(warning) =
        security.credentials().and_then(|(_, password)| warning_of(origin, password))
    {
        eprintln!("warning: {warning}");
    }
}

/// True if an address asks for TLS.
pub(crate) fn strip_tls_schemes(addrs: &mut [String]) -> Result<bool, Error> {
    let mut asks_for_tls = false;
    for addr in addrs {
        // Messages and reports print addresses.
        if addr.contains('@') {
            let problem = "an address must not hold credentials; use --user and --password-file";
            return Err(Error::Usage(problem.to_owned()));
        }
        if let Some((scheme, rest)) = addr.split_once("://")
            && TLS_SCHEMES.iter().any(|known| known.eq_ignore_ascii_case(scheme))
        {
            let rest = rest.trim_end_matches('/');
            let has_port = rest.contains(':') && !rest.ends_with(']');
            *addr = if has_port { rest.to_owned() } else { format!("{rest}:443") };
            asks_for_tls = true;
        }
    }
    Ok(asks_for_tls)
}
