//! Settings that hold secrets, and the rules of TLS and of the cluster secret.

use raftcache_base::tls::{self, Certificates, PeerTls, PortTls, SettingFile};
use raftcache_base::transport::cluster_secret::ClusterSecret;
use raftcache_base::transport::peer_security::PeerSecurity;
use toml::Value;

use super::keys::{HIDDEN, is_secret};
use super::rules::Validator;
use super::{Config, Error, Problem, spelling};

/// The candidate values for a key's text (`spelling::readings`). A secret keeps any quotes, brackets and spaces.
pub(super) fn readings_of(key: &str, text: &str) -> Vec<Value> {
    if is_secret(key) {
        // An env file with Windows line ends leaves one on every value.
        return vec![text.trim_end_matches(['\r', '\n']).into()];
    }
    spelling::readings(text)
}

/// Why `key` cannot have `value`, if the message must not contain the value.
pub(super) fn secret_problem(key: &str, value: &Value) -> Option<&'static str> {
    if key == "tracing.endpoint" && value.to_string().contains('@') {
        return Some("holds credentials: put them in tracing.headers");
    }
    if !is_secret(key) {
        let is_pem = key.starts_with("tls.") && value.to_string().contains("-----BEGIN");
        return is_pem.then_some("holds PEM text, but must name a file");
    }
    match value.as_str() {
        // The parser has lost the spelling of `1_000` or `0x10`.
        None => Some("is not text: put it in quotes"),
        Some(HIDDEN) => Some("is the placeholder of --print-config: set the real value"),
        Some(_) => None,
    }
}

impl Config {
    /// Whether a peer must show a node certificate or prove the cluster secret.
    fn authenticates_peers(&self) -> bool {
        self.tls.peer_mode() == PeerTls::Require
            || (self.cluster.has_secret() && self.cluster.secret_required)
    }

    /// Whether the node forms or joins a cluster with others, which may bring users.
    pub(crate) fn has_peers(&self) -> bool {
        let own = self.advertised().peer;
        self.cluster.expected() > 1 || self.cluster.seeds.iter().any(|seed| *seed != own)
    }

    /// Reads and checks the certificates, the cluster secret and the Sentinel's password. Blocks on the device.
    pub fn load_security(&self) -> Result<PeerSecurity, Error> {
        let invalid = |key, problem| Error(vec![Problem::of(key, problem)]);
        let unusable = |tls::Error { key, path, problem }| {
            invalid(key, format!("({}): {problem}", path.display()))
        };
        let parse = |key, text: &[u8]| ClusterSecret::parse(text).map_err(|why| invalid(key, why));
        let cluster = &self.cluster;
        let secrets = if !cluster.secret.is_empty() {
            parse("cluster.secret", cluster.secret.expose().as_bytes())?
        } else if cluster.has_secret() {
            let key = "cluster.secret_file";
            parse(key, &SettingFile::read(key, &cluster.secret_file).map_err(unusable)?.bytes)?
        } else {
            Vec::new()
        };
        self.sentinel
            .read_password()
            .map_err(|why| invalid("sentinel.password_file", format!("is unusable: {why}")))?;
        let certificates = Certificates::load(&self.tls).map_err(unusable)?;
        Ok(PeerSecurity { certificates, secrets, is_secret_optional: !cluster.secret_required })
    }

    fn tls_ports(&self) -> [(&'static str, PortTls); 3] {
        let tls = &self.tls;
        [("tls.resp", tls.resp), ("tls.grpc", tls.grpc), ("tls.http", tls.http)]
    }

    pub(super) fn check_security(&self, check: &mut Validator<'_>) {
        let (tls, cluster) = (&self.tls, &self.cluster);
        let (cert, ca) = (("tls.cert", tls.has_cert()), ("tls.ca", tls.has_ca()));
        let mut needs = |key, applies: bool, (other, is_set): (&str, bool)| {
            check.require(!applies || is_set, &[key, other], || format!("but {other} is not set"));
        };
        needs("tls.key", !tls.key.as_os_str().is_empty(), cert);
        needs("tls.ca", tls.has_ca(), cert);
        for (key, mode) in self.tls_ports() {
            needs(key, tls.port_mode(mode) != PortTls::Off, cert);
            needs(key, mode == PortTls::Mutual, ca);
        }
        needs("tls.peer", tls.peer_mode() != PeerTls::Off, cert);
        needs("tls.peer", tls.peer_mode() != PeerTls::Off, ca);
        let has_one = cluster.secret.is_empty() || cluster.secret_file.as_os_str().is_empty();
        check.require(has_one, &["cluster.secret_file"], || {
            "but cluster.secret is set too: keep only one".to_owned()
        });
    }

    /// Reports a move to TLS or to a secret that is not finished.
    pub(super) fn security_warnings(&self) -> Vec<String> {
        let mixed = self.tls_ports().into_iter().filter(|(_, mode)| *mode == PortTls::Accept);
        let mut warnings: Vec<String> = mixed
            .map(|(key, _)| format!("{key} is accept: the port also serves plaintext"))
            .collect();
        if !self.authenticates_peers() && (self.tls.has_cert() || self.cluster.has_secret()) {
            warnings.push(
                "the peer port accepts nodes without proof: set tls.ca with tls.peer = require, or \
                 cluster.secret with cluster.secret_required = true"
                    .to_owned(),
            );
        }
        warnings
    }
}
