//! Values that the node takes literally, though their writer meant something else: a URL for a path, or a variable that
//! nothing has expanded.

use std::path::Path;

use raftcache_admin_model::user_input::unquoted;

use super::Config;
use super::rules::Validator;

/// The start of a path that names another machine: `s3:` of `s3://bucket/a`, or `host:` of scp's `host:/a`. The rest may
/// hold credentials.
pub fn url_scheme(path: &Path) -> Option<&str> {
    let (first, _) = unquoted(path.to_str()?).split_once('/')?;
    let name = first.strip_suffix(':')?;
    name.chars().all(|c| c.is_ascii_alphanumeric() || "+-._@".contains(c)).then_some(first)
}

/// Whether the whole text is `$(NAME)`, `${NAME}` or `{{ name }}`.
fn is_placeholder(text: &str) -> bool {
    [("$(", ")"), ("${", "}"), ("{{", "}}")]
        .iter()
        .any(|(open, close)| text.starts_with(open) && text.ends_with(close))
}

impl Config {
    pub(super) fn check_file_paths(&self, check: &mut Validator<'_>) {
        for (key, path) in [
            ("auth.acl_file", &self.auth.acl_file),
            ("auth.password_file", &self.auth.password_file),
            ("cluster.secret_file", &self.cluster.secret_file),
            ("listen.unix_socket", &self.listen.unix_socket),
            ("sentinel.password_file", &self.sentinel.password_file),
            ("tls.ca", &self.tls.ca),
            ("tls.cert", &self.tls.cert),
            ("tls.key", &self.tls.key),
        ] {
            if let Some(scheme) = url_scheme(path).filter(|_| !path.exists()) {
                check.refuse(key, format!("is a URL ({scheme}), but must name a local file"));
            }
        }
    }

    /// Earlier releases start with these values, and may have data in such a directory.
    pub(super) fn literal_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let directories = [("node.data_dir", &self.node.data_dir), ("tier.dir", &self.tier.dir)];
        for (key, path) in directories {
            warnings.extend(url_scheme(path).map(|scheme| {
                format!("{key} is a URL, but the node writes only to a local disk: its files are in ./{scheme}")
            }));
        }
        let names =
            [("node.zone", &self.node.zone), ("tracing.service_name", &self.tracing.service_name)];
        let texts = directories.map(|(key, path)| (key, path.to_str().unwrap_or_default()));
        for (key, text) in texts.into_iter().chain(names.map(|(key, name)| (key, name.as_str()))) {
            if text.contains('$') || text.contains("{{") {
                warnings.push(format!(
                    "{key} is {text}, which the node takes literally: it expands no variables"
                ));
            }
        }
        if self.sentinel.master_names.contains([';', '[', ']', '"', '\'']) {
            let warning = "sentinel.master_names has a semicolon, bracket or quote, which the node takes as part of a \
                name: separate names with commas";
            warnings.push(warning.to_owned());
        }
        for (key, secret) in [
            ("auth.password", &self.auth.password),
            ("cluster.secret", &self.cluster.secret),
            ("sentinel.password", &self.sentinel.password),
        ] {
            if is_placeholder(secret.expose()) {
                warnings
                    .push(format!("{key} looks like a variable, but the node takes it literally"));
            }
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::{loaded, set, told};

    #[test]
    fn a_colon_alone_makes_no_url() {
        for url in ["s3://b/a", "s3:/b/a", "S3://b", " 'gs://b' ", "file:///a", "me@host:/a"] {
            assert!(url_scheme(Path::new(url)).is_some(), "{url}");
        }
        for path in ["./s3://b", "/mnt/s3://b", "2026-01-05T12:00:00/a", "a:", ""] {
            assert_eq!(url_scheme(Path::new(path)), None, "{path}");
        }
    }

    #[test]
    fn a_literal_value_starts_with_a_warning() {
        for (key, value, expected) in [
            ("node.data_dir", "s3://bucket/a", "its files are in ./s3:"),
            ("tier.dir", "gs://bucket", "its files are in ./gs:"),
            ("node.data_dir", "/data/${POD}", "expands no variables"),
            ("node.zone", "$(ZONE)", "expands no variables"),
            ("sentinel.master_names", "a;b", "separate names with commas"),
            ("sentinel.master_names", "[a, b]", "separate names with commas"),
            ("auth.password", "${PASSWORD}", "looks like a variable"),
            ("advertise.resp", "$(POD_IP):7001", "no host name"),
            ("advertise.grpc", "<host>:8080", "no host name"),
            ("advertise.http", "[$IP]:8081", "no host name"),
            ("advertise.peer", "%H:9001", "no host name"),
            ("cluster.seeds", "127.0.0.1:9001,{{seed}}:9001", "no host name"),
        ] {
            let warnings = loaded(vec![set(key, value)]).warnings;
            assert!(
                warnings.iter().any(|it| it.starts_with(key) && it.contains(expected)),
                "{value}: {warnings:?}"
            );
        }
        for address in ["my_node-1.example.:1", "[::1]:1", "[fe80::1%eth0]:1"] {
            assert_eq!(loaded(vec![set("advertise.resp", address)]).warnings, [""; 0]);
        }
    }

    #[test]
    fn a_url_for_a_file_is_refused_without_its_credentials() {
        let problems = told("auth.acl_file = 'https://me:hush@vault/users'", &[], vec![]);
        assert_eq!(
            problems,
            ["auth.acl_file is a URL (https:), but must name a local file (from node.toml)"]
        );
    }
}
