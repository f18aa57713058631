//! TLS settings and credentials, from values, files or environment variables.

use std::ffi::OsString;
use std::fmt;
use std::io::Read as _;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;

use super::error::Error;

/// Largest file that is read. A bundle of all public CAs has about 250 KiB.
const FILE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// How a client secures its connections, and who it is. The default is plaintext without a user.
///
/// ```no_run
/// use raftcache_client::{Client, Error, Options, Security};
///
/// # async fn example() -> Result<(), Error> {
/// let security =
///     Security::builder().ca_file("ca.crt").user("app").password_file("app.password").build()?;
/// let client = Client::connect_with(Options::new(["cache.example:8080"]), security).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
pub struct Security {
    #[cfg(feature = "tls")]
    pub(crate) tls: Option<crate::tls::Tls>,
    credentials: Option<(String, Vec<u8>)>,
}

impl Security {
    /// Starts with plaintext and no user.
    pub fn builder() -> SecurityBuilder {
        SecurityBuilder::default()
    }

    /// Takes all settings from the variables that [`SecurityBuilder::env`] lists.
    ///
    /// # Errors
    /// Fails as [`SecurityBuilder::build`] does.
    pub fn from_env() -> Result<Security, Error> {
        Security::builder().env().build()
    }

    /// Whether connections use TLS.
    pub fn has_tls(&self) -> bool {
        #[cfg(feature = "tls")]
        return self.tls.is_some();
        #[cfg(not(feature = "tls"))]
        false
    }

    /// The user and the password, for `AUTH`.
    #[doc(hidden)]
    pub fn credentials(&self) -> Option<(&str, &[u8])> {
        self.credentials.as_ref().map(|(user, password)| (user.as_str(), password.as_slice()))
    }

    /// The header `authorization` of HTTP and gRPC (RFC 7617).
    #[doc(hidden)]
    pub fn authorization(&self) -> Option<HeaderValue> {
        let (user, password) = self.credentials()?;
        let pair = STANDARD.encode([user.as_bytes(), b":", password].concat());
        let mut header = HeaderValue::try_from(format!("Basic {pair}")).expect("base64 is ASCII");
        header.set_sensitive(true);
        Some(header)
    }
}

impl fmt::Debug for Security {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let user = self.credentials().map(|(user, _)| user);
        f.debug_struct("Security").field("tls", &self.has_tls()).field("user", &user).finish()
    }
}

/// A setting's bytes, or the file that holds them.
#[derive(Clone)]
pub(crate) enum Source {
    Value(Vec<u8>),
    File(PathBuf),
}

impl Source {
    pub fn read(&self, field: &str) -> Result<Vec<u8>, Error> {
        let path = match self {
            Source::Value(bytes) => return Ok(bytes.clone()),
            // The error for a missing file would print the key.
            Source::File(path) if path.to_string_lossy().contains("-----BEGIN") => {
                return Err(invalid(field, "expected the path of a file, but got PEM"));
            }
            Source::File(path) => path,
        };
        let mut bytes = Vec::new();
        std::fs::File::open(path)
            .and_then(|file| file.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
            .map_err(|error| self.invalid(field, error))?;
        if bytes.len() > FILE_BYTES_MAX {
            return Err(self.invalid(field, format!("has more than {FILE_BYTES_MAX} bytes")));
        }
        Ok(bytes)
    }

    pub fn invalid(&self, field: &str, problem: impl fmt::Display) -> Error {
        match self {
            Source::Value(_) => invalid(field, problem),
            Source::File(path) => invalid(field, format!("{}: {problem}", path.display())),
        }
    }

    fn password(&self) -> Result<Vec<u8>, Error> {
        if let Source::Value(password) = self {
            return Ok(password.clone());
        }
        let bytes = self.read("password_file")?;
        let password = crate::shared::password_file::password_of(&bytes);
        if password.is_empty() {
            return Err(self.invalid("password_file", "is empty"));
        }
        Ok(password.to_vec())
    }
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<hidden>")
    }
}

pub(crate) fn invalid(field: &str, problem: impl fmt::Display) -> Error {
    let error = Error::rejected("invalid_argument", format!("{field}: {problem}"));
    Error { field: field.to_owned(), ..error }
}

/// The settings of a [`Security`]. A CA, a certificate or a server name turns TLS on. TLS needs the feature `tls`.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct SecurityBuilder {
    tls: bool,
    pub(crate) ca: Option<Source>,
    pub(crate) cert: Option<Source>,
    pub(crate) key: Option<Source>,
    pub(crate) server_name: Option<String>,
    user: Option<String>,
    password: Option<Source>,
    env: bool,
}

impl SecurityBuilder {
    /// Turns TLS on. Without a CA, the system's root certificates verify the nodes.
    pub fn tls(self) -> Self {
        Self { tls: true, ..self }
    }

    /// Trusts only these CA certificates.
    pub fn ca_pem(self, pem: impl Into<Vec<u8>>) -> Self {
        Self { ca: Some(Source::Value(pem.into())), ..self }
    }

    /// Trusts only the CA certificates in this PEM file.
    pub fn ca_file(self, path: impl Into<PathBuf>) -> Self {
        Self { ca: Some(Source::File(path.into())), ..self }
    }

    /// The client's certificate, followed by its chain. Without a password, its common name is the user.
    pub fn cert_pem(self, pem: impl Into<Vec<u8>>) -> Self {
        Self { cert: Some(Source::Value(pem.into())), ..self }
    }

    /// The PEM file with the client's certificate, followed by its chain. Without a password, its common name is the user.
    pub fn cert_file(self, path: impl Into<PathBuf>) -> Self {
        Self { cert: Some(Source::File(path.into())), ..self }
    }

    /// The certificate's private key, unless the certificate's PEM holds it.
    pub fn key_pem(self, pem: impl Into<Vec<u8>>) -> Self {
        Self { key: Some(Source::Value(pem.into())), ..self }
    }

    /// The PEM file with the certificate's private key, unless the certificate's PEM holds the key.
    pub fn key_file(self, path: impl Into<PathBuf>) -> Self {
        Self { key: Some(Source::File(path.into())), ..self }
    }

    /// The name that every node's certificate must have, instead of the host in its address.
    pub fn server_name(self, name: impl Into<String>) -> Self {
        Self { server_name: Some(name.into()), ..self }
    }

    /// The user. With only a password, it is `default`.
    pub fn user(self, name: impl Into<String>) -> Self {
        Self { user: Some(name.into()), ..self }
    }

    /// The user's password. Without TLS it crosses the network in plaintext.
    pub fn password(self, password: impl Into<Vec<u8>>) -> Self {
        Self { password: Some(Source::Value(password.into())), ..self }
    }

    /// Reads the [password](Self::password) from a file. Line ends and blank lines around the password are ignored.
    pub fn password_file(self, path: impl Into<PathBuf>) -> Self {
        Self { password: Some(Source::File(path.into())), ..self }
    }

    /// Takes the settings that no method gives from `RAFTCACHE_TLS`, `RAFTCACHE_CACERT`, `RAFTCACHE_CERT`,
    /// `RAFTCACHE_KEY`, `RAFTCACHE_TLS_SERVER_NAME`, `RAFTCACHE_USER`, and `RAFTCACHE_PASSWORD` or
    /// `RAFTCACHE_PASSWORD_FILE`. An empty variable is not set.
    pub fn env(self) -> Self {
        Self { env: true, ..self }
    }

    fn fill(mut self, lookup: &dyn Fn(&str) -> Option<OsString>) -> Result<Self, Error> {
        let value = |name| lookup(name).filter(|value| !value.is_empty());
        let text = |name| value(name).map(|value| value.to_string_lossy().into_owned());
        let file = |name| value(name).map(|path| Source::File(path.into()));
        self.tls |= match text("RAFTCACHE_TLS").map(|text| text.to_lowercase()).as_deref() {
            None | Some("0" | "false" | "no" | "off") => false,
            Some("1" | "true" | "yes" | "on") => true,
            Some(_) => return Err(invalid("RAFTCACHE_TLS", "expected true or false")),
        };
        self.ca = self.ca.or(file("RAFTCACHE_CACERT"));
        self.cert = self.cert.or(file("RAFTCACHE_CERT"));
        self.key = self.key.or(file("RAFTCACHE_KEY"));
        self.server_name = self.server_name.or(text("RAFTCACHE_TLS_SERVER_NAME"));
        self.user = self.user.or(text("RAFTCACHE_USER"));
        let password = value("RAFTCACHE_PASSWORD").map(OsString::into_encoded_bytes);
        self.password = match (self.password, password, file("RAFTCACHE_PASSWORD_FILE")) {
            (None, Some(_), Some(_)) => {
                return Err(invalid(
                    "RAFTCACHE_PASSWORD",
                    "set it or RAFTCACHE_PASSWORD_FILE, not both",
                ));
            }
            (given, password, file) => given.or(password.map(Source::Value)).or(file),
        };
        Ok(self)
    }

    /// Reads the variables and files, once.
    ///
    /// # Errors
    /// `invalid_argument` with the setting in `field`: for example a missing file, an encrypted key, a key that does not
    /// fit the certificate, or TLS without the feature `tls`.
    pub fn build(mut self) -> Result<Security, Error> {
        if self.env {
            self = self.fill(&|name| std::env::var_os(name))?;
        }
        let has_pem = self.ca.is_some() || self.cert.is_some() || self.key.is_some();
        let tls = self.tls || has_pem || self.server_name.is_some();
        if tls && !cfg!(feature = "tls") {
            return Err(invalid("tls", "raftcache-client was built without its feature `tls`"));
        }
        let password = self.password.as_ref().map(Source::password).transpose()?;
        let credentials = match (self.user.as_deref(), password) {
            (None, None) => None,
            (Some(user), _) if user.contains(':') => {
                return Err(invalid(
                    "user",
                    "must not contain a colon; give the password separately",
                ));
            }
            (user, password) => {
                Some((user.unwrap_or("default").to_owned(), password.unwrap_or_default()))
            }
        };
        Ok(Security {
            #[cfg(feature = "tls")]
            tls: tls.then(|| crate::tls::Tls::new(&self)).transpose()?,
            credentials,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn given_settings_win_over_variables_and_no_password_is_printed() {
        let lookup = |name: &str| match name {
            "RAFTCACHE_USER" => Some("Aladdin".into()),
            "RAFTCACHE_PASSWORD" | "RAFTCACHE_PASSWORD_FILE" => Some("other".into()),
            _ => Some(OsString::new()),
        };
        assert_eq!(Security::builder().fill(&lookup).unwrap_err().field, "RAFTCACHE_PASSWORD");
        let builder = Security::builder().password("open sesame").fill(&lookup).unwrap();
        assert!(format!("{builder:?}").contains("password: Some(<hidden>)"));
        let security = builder.build().unwrap();
        assert_eq!(security.authorization().unwrap(), "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==");
        assert_eq!(format!("{security:?}"), r#"Security { tls: false, user: Some("Aladdin") }"#);
    }
}
