//! The flags that name the source of an import.

use std::path::PathBuf;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use raftcache_base::runtime::secret::Secret;
use raftcache_client::{Security, SecurityBuilder};

use crate::exit::Error;
use crate::security_args::warn_of_password;

#[derive(Debug, clap::Args)]
pub(super) struct SourceArgs {
    /// The server, or any node of a cluster: redis://[USER:PASSWORD@]HOST[:PORT][/DATABASE]; rediss:// for TLS
    #[arg(long, value_name = "URL")]
    from: Secret,
    /// Read the source's password from a file. Other processes can see a URL
    #[arg(long, value_name = "FILE")]
    from_password_file: Option<PathBuf>,
    /// CA that verifies the source; the default is the system's CAs
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<PathBuf>,
    /// Client certificate for the source
    #[arg(long, value_name = "FILE")]
    from_cert: Option<PathBuf>,
    /// Its private key, unless the certificate's file holds it
    #[arg(long, value_name = "FILE")]
    from_key: Option<PathBuf>,
}

/// The server or cluster that is imported.
#[derive(Debug)]
pub(super) struct RedisSource {
    /// `host:port`.
    pub address: String,
    /// `None` for all.
    pub database: Option<u32>,
    pub security: Security,
    /// For one round trip.
    pub timeout: Duration,
}

impl SourceArgs {
    pub fn load(self, timeout: Duration) -> Result<RedisSource, Error> {
        // No error quotes the URL: it may hold a password.
        let invalid = |problem: &str| Error::Usage(format!("--from: {problem}"));
        let (address, database, mut builder) = parse_url(self.from.expose()).map_err(invalid)?;
        builder = self.from_password_file.into_iter().fold(builder, SecurityBuilder::password_file);
        builder = self.from_cacert.into_iter().fold(builder, SecurityBuilder::ca_file);
        builder = self.from_cert.into_iter().fold(builder, SecurityBuilder::cert_file);
        builder = self.from_key.into_iter().fold(builder, SecurityBuilder::key_file);
        let security = builder.build().map_err(|error| invalid(&error.message))?;
        warn_of_password("the password of --from", &security);
        Ok(RedisSource { address, database, security, timeout })
    }
}

/// Also takes what URL parsers refuse: no scheme, and a password with an unescaped `/`, `#` or `@`.
fn parse_url(url: &str) -> Result<(String, Option<u32>, SecurityBuilder), &'static str> {
    let (scheme, rest) = url.trim().split_once("://").unwrap_or(("redis", url.trim()));
    let mut builder = match scheme.to_ascii_lowercase().as_str() {
        "redis" | "valkey" => Security::builder(),
        "rediss" | "valkeys" => Security::builder().tls(),
        _ => return Err("the scheme must be redis, rediss, valkey or valkeys"),
    };
    let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
    // A single word is the password, as for redis-cli.
    let (user, password) = credentials.split_once(':').unwrap_or(("", credentials));
    if !user.is_empty() {
        builder = builder.user(percent_decode_str(user).decode_utf8_lossy());
    }
    if !password.is_empty() {
        builder = builder.password(percent_decode_str(password).collect::<Vec<u8>>());
    }
    // The `@` may be that of a password in a query.
    if rest.contains('?') || credentials.contains("password=") {
        return Err("a query is not supported; write the database as a path, such as /1");
    }
    let (server, path) = rest.trim_end_matches('/').split_once('/').unzip();
    let server = server.unwrap_or(rest.trim_end_matches('/'));
    let database = path.map(str::parse).transpose().map_err(|_| "the database must be a number")?;
    let with_port = server.rsplit_once(':').filter(|_| !server.ends_with(']'));
    let (host, port) = with_port.unwrap_or((server, "6379"));
    if host.is_empty() {
        return Err("the host is missing");
    }
    let port: u16 = port.parse().map_err(|_| "the port must be a number up to 65535")?;
    Ok((format!("{host}:{port}"), database, builder))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_read_as_people_write_them() {
        for (url, address, database, credentials) in [
            ("cache", "cache:6379", None, None),
            (" REDIS://cache:1/ ", "cache:1", None, None),
            ("valkey://[::1]/3", "[::1]:6379", Some(3), None),
            ("redis://:a%20b@[::1]:2/0", "[::1]:2", Some(0), Some(("default", "a b"))),
            ("redis://secret@cache", "cache:6379", None, Some(("default", "secret"))),
            ("redis://app:p/@:?#@cache", "cache:6379", None, Some(("app", "p/@:?#"))),
        ] {
            let (found, number, builder) = parse_url(url).unwrap();
            assert_eq!((found.as_str(), number), (address, database), "{url}");
            let credentials = credentials.map(|(user, password)| (user, password.as_bytes()));
            assert_eq!(builder.build().unwrap().credentials(), credentials, "{url}");
        }
        for url in [
            "",
            "http://a",
            "redis://a:x",
            "redis://a/x",
            "redis://a?db=1",
            "redis://p@",
            "a?password=p@q",
        ] {
            assert!(parse_url(url).is_err(), "{url}");
        }
    }
}
