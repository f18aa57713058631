//! The URL and the files that name a Redis server.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use percent_encoding::percent_decode_str;
use raftcache_base::runtime::secret::Secret;
use raftcache_client::{Security, SecurityBuilder};
use rustls::ClientConfig;

use super::sentinels::{SentinelAccess, SentinelGroup};
use super::tls::TlsFiles;
use crate::connection::security_args::warn_of_password;
use crate::exit::Error;

const UNKNOWN_PARAMETER: &str =
    "the query may have only db, protocol, ssl_check_hostname, master_name and sentinel_username";

#[derive(Debug)]
pub(crate) struct ServerFlags {
    /// The flag of the URL, and the prefix of the others.
    pub flag: &'static str,
    pub url: Secret,
    pub password_file: Option<PathBuf>,
    pub sentinel_password_file: Option<PathBuf>,
    pub cacert: Option<PathBuf>,
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
}

/// A server, or any node of a cluster. Until `resolve`, it may be a Sentinel.
#[derive(Clone, Debug)]
pub(crate) struct RedisServer {
    pub flag: &'static str,
    /// `host:port`.
    pub address: String,
    /// `None` for all.
    pub database: Option<u32>,
    /// For one round trip.
    pub timeout: Duration,
    /// Holds only the user and the password.
    pub(super) login: Security,
    pub(super) tls: Option<Arc<ClientConfig>>,
    pub(super) sentinel_access: SentinelAccess,
    /// The Sentinels that have named `address`.
    pub sentinels: Option<Arc<SentinelGroup>>,
}

impl ServerFlags {
    pub fn load(self, timeout: Duration) -> Result<RedisServer, Error> {
        let ServerFlags { flag, url, password_file, sentinel_password_file, cacert, cert, key } =
            self;
        // No error quotes the URL: it may hold a password.
        let invalid = |problem: &str| Error::Usage(format!("{flag}: {problem}"));
        let url = ServerUrl::parse(url.expose(), password_file.is_some()).map_err(invalid)?;
        let login = password_file.into_iter().fold(url.login, SecurityBuilder::password_file);
        let login = login.build().map_err(|error| invalid(&error.message))?;
        warn_of_password(&format!("the password of {flag}"), &login);
        if url.sentinel_user.is_some() && sentinel_password_file.is_none() {
            return Err(invalid(&format!("sentinel_username needs {flag}-sentinel-password-file")));
        }
        let sentinel_user =
            url.sentinel_user.into_iter().fold(Security::builder(), SecurityBuilder::user);
        let sentinel_login =
            sentinel_password_file.map(|file| sentinel_user.password_file(file).build());
        let sentinel_access = SentinelAccess {
            master_name: url.master_name,
            login: sentinel_login.transpose().map_err(|error| invalid(&error.message))?,
        };
        let has_tls = url.has_tls || cacert.is_some() || cert.is_some() || key.is_some();
        let tls = has_tls.then(|| TlsFiles { cacert, cert, key }.load(url.checks_hostname));
        let tls = tls.transpose().map_err(|error| invalid(&format!("{error:#}")))?.map(Arc::new);
        Ok(RedisServer {
            flag,
            address: url.address,
            database: url.database,
            timeout,
            login,
            tls,
            sentinel_access,
            sentinels: None,
        })
    }
}

struct ServerUrl {
    address: String,
    database: Option<u32>,
    login: SecurityBuilder,
    has_tls: bool,
    checks_hostname: bool,
    master_name: Option<String>,
    sentinel_user: Option<String>,
}

impl ServerUrl {
    /// Also takes what URL parsers refuse: no scheme, and a password with an unescaped `/`, `#` or `@`.
    fn parse(url: &str, has_password_file: bool) -> Result<Self, &'static str> {
        let (scheme, rest) = url.trim().split_once("://").unwrap_or(("redis", url.trim()));
        let has_tls = match scheme.to_ascii_lowercase().as_str() {
            "redis" | "valkey" => false,
            "rediss" | "valkeys" => true,
            _ => return Err("the scheme must be redis, rediss, valkey or valkeys"),
        };
        let (credentials, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
        // The `@` may be that of a password in a query.
        if credentials.contains("password=") {
            return Err(UNKNOWN_PARAMETER);
        }
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (server, path) = rest.split_once('/').unwrap_or((rest, ""));
        let with_port = server.rsplit_once(':').filter(|_| !server.ends_with(']'));
        let (host, port) = with_port.unwrap_or((server, "6379"));
        if host.is_empty() {
            return Err("the host is missing");
        }
        let port: u16 = port.parse().map_err(|_| "the port must be a number up to 65535")?;
        let (address, login) = (format!("{host}:{port}"), login(credentials, has_password_file));
        let mut url = ServerUrl {
            address,
            database: None,
            login,
            has_tls,
            checks_hostname: true,
            master_name: None,
            sentinel_user: None,
        };
        match path.trim_end_matches('/') {
            "" => {}
            number => url.set("db", number)?,
        }
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').ok_or(UNKNOWN_PARAMETER)?;
            url.set(name, value)?;
        }
        Ok(url)
    }

    /// The names are those of redis-py, and for Sentinels those of go-redis.
    fn set(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        let decoded = || percent_decode_str(value).decode_utf8_lossy().into_owned();
        match name {
            "db" => {
                let number = value.parse().map_err(|_| "the database must be a number")?;
                if self.database.replace(number).is_some_and(|other| other != number) {
                    return Err("it names two databases");
                }
            }
            "ssl_check_hostname" => {
                let parsed = value.to_ascii_lowercase().parse();
                self.checks_hostname =
                    parsed.map_err(|_| "ssl_check_hostname must be true or false")?;
            }
            "master_name" => self.master_name = Some(decoded()),
            "sentinel_username" => self.sentinel_user = Some(decoded()),
            // The data is the same in RESP2 and RESP3.
            "protocol" => {}
            _ => return Err(UNKNOWN_PARAMETER),
        }
        Ok(())
    }
}

fn login(credentials: &str, has_password_file: bool) -> SecurityBuilder {
    // A single word is the password, as for redis-cli, unless a file holds that.
    let single = if has_password_file { (credentials, "") } else { ("", credentials) };
    let (user, password) = credentials.split_once(':').unwrap_or(single);
    let mut builder = Security::builder();
    if !user.is_empty() {
        builder = builder.user(percent_decode_str(user).decode_utf8_lossy());
    }
    if !password.is_empty() {
        builder = builder.password(percent_decode_str(password).collect::<Vec<u8>>());
    }
    builder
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
            ("redis://cache?db=0", "cache:6379", Some(0), None),
            ("redis://cache:1/2/?protocol=3&db=2", "cache:1", Some(2), None),
            ("redis://:a%20b@[::1]:2/0", "[::1]:2", Some(0), Some(("default", "a b"))),
            ("redis://secret@cache", "cache:6379", None, Some(("default", "secret"))),
            ("redis://app:p/@:?#@cache", "cache:6379", None, Some(("app", "p/@:?#"))),
        ] {
            let found = ServerUrl::parse(url, false).unwrap();
            assert_eq!((found.address.as_str(), found.database), (address, database), "{url}");
            let credentials = credentials.map(|(user, password)| (user, password.as_bytes()));
            assert_eq!(found.login.build().unwrap().credentials(), credentials, "{url}");
        }
        for url in [
            "",
            "http://a",
            "a:x",
            "a/x",
            "a/2?db=1",
            "a?db=",
            "a?ssl=true",
            "p@",
            "a?password=p@q",
        ] {
            assert!(ServerUrl::parse(url, false).is_err(), "{url}");
        }
    }
}
