//! `raftcache cert`: a certificate authority (CA), and certificates for nodes and clients.

mod authority;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ::pem::{EncodeConfig, LineEnding, Pem, encode_config};
use anyhow::{Context as _, ensure};
use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_base::tls::NODE_NAME;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::{CertificateDer, ServerName};

use self::authority::Authority;
use crate::exit::Error;

const DAY_S: u64 = 24 * 60 * 60;
/// Apple's systems refuse a server certificate of more than 825 days.
const DAYS_DEFAULT: u16 = 730;
const CA_DAYS_MIN: u16 = 3650;
/// Longest common name (RFC 5280, appendix A.1).
const NAME_BYTES_MAX: usize = 64;
const CA_FILE_BYTES_MAX: u64 = 1024 * 1024;
/// In every node's certificate, so that a health check on the node's own machine passes.
const LOCAL_HOSTS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// File mode of a key or a password.
pub const PRIVATE: u32 = 0o600;
pub const PUBLIC: u32 = 0o644;

#[derive(Debug, clap::Args)]
pub struct CertArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Create certificates for nodes and clients, and a CA unless the directory has one. Overwrites nothing.
    ///
    /// The certificates use ECDSA P-256, and their keys get mode 0600. The CA is `ca.crt` and `ca.key`; no certificate
    /// outlives it. For an intermediate CA, `ca.crt` also holds the chain up to its root. If a certificate would not
    /// verify, or a file to write exists, the command writes nothing and exits with 2.
    ///
    /// Repeat `--node`, `--host` and `--client`, or separate values with commas. A name has at most 64 letters, digits
    /// and `. _ - @`; a host may be `*.DOMAIN`. `--client` does not create the user. A command that only adds clients
    /// to an existing CA writes no `node.crt`.
    Create(CreateArgs),
}

#[derive(Debug, clap::Args)]
struct CreateArgs {
    /// Directory for the files; created if it does not exist
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Write NAME.crt and NAME.key for the node with this host name; the default is one node.crt for all nodes
    #[arg(long = "node", value_name = "NAME", value_delimiter = ',', value_parser = node_name)]
    nodes: Vec<String>,
    /// A DNS name or IP address by which clients reach the nodes, besides localhost, 127.0.0.1 and ::1
    #[arg(long = "host", value_name = "HOST", value_delimiter = ',', value_parser = host)]
    hosts: Vec<String>,
    /// Write client-USER.crt and client-USER.key, which authenticate as this user
    #[arg(long = "client", value_name = "USER", value_delimiter = ',', value_parser = file_name)]
    clients: Vec<String>,
    /// Validity of the certificates; a new CA is valid for at least ten years
    #[arg(long, value_name = "N", default_value_t = DAYS_DEFAULT, value_parser = clap::value_parser!(u16).range(1..=36_500))]
    days: u16,
}

fn file_name(text: &str) -> Result<String, String> {
    let is_valid = text.len() <= NAME_BYTES_MAX
        && text.starts_with(|c: char| c.is_ascii_alphanumeric())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "._-@".contains(c));
    is_valid.then(|| text.to_owned()).ok_or_else(|| {
        format!(
            "a name has 1 to {NAME_BYTES_MAX} letters, digits and . _ - @, and begins with a letter or digit"
        )
    })
}

fn node_name(text: &str) -> Result<String, String> {
    // Some file systems ignore case.
    let lower = text.to_ascii_lowercase();
    if lower == "ca" || lower.starts_with("client-") {
        return Err("ca and client-* name the files of the CA and of clients".to_owned());
    }
    file_name(text)
}

/// A DNS name, `*.DOMAIN` or an IP address.
pub fn host(text: &str) -> Result<String, String> {
    match ServerName::try_from(text.strip_prefix("*.").unwrap_or(text)) {
        Ok(ServerName::DnsName(_)) => Ok(text.trim_end_matches('.').to_owned()),
        Ok(_) if !text.starts_with('*') => Ok(text.to_owned()),
        _ => Err("expected a DNS name, *.DOMAIN or an IP address, without a port".to_owned()),
    }
}

/// A certificate with its key, not yet written.
struct Issued {
    /// The file name without `.crt` or `.key`.
    stem: String,
    certificate_pem: String,
    key_pem: String,
    /// Purpose and expiry, for the output.
    summary: String,
}

/// The subject and validity of a certificate. Times are Unix seconds.
fn params(common_name: &str, now_s: u64, expires_s: u64) -> CertificateParams {
    let time = |unix_s| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_s);
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    // Also valid on a machine whose clock is behind.
    params.not_before = time(now_s.saturating_sub(DAY_S));
    params.not_after = time(expires_s);
    params
}

fn new_key() -> anyhow::Result<KeyPair> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).context("cannot generate a key")
}

fn read_ca_file(dir: &Path, name: &str) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let length = File::open(dir.join(name))
        .and_then(|file| file.take(CA_FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {name}"))?;
    ensure!(length as u64 <= CA_FILE_BYTES_MAX, "{name} has more than {CA_FILE_BYTES_MAX} bytes");
    Ok(bytes)
}

fn to_pem<'a>(certificates: impl IntoIterator<Item = &'a CertificateDer<'static>>) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    let blocks = certificates.into_iter().map(|der| Pem::new("CERTIFICATE", der.to_vec()));
    blocks.map(|block| encode_config(&block, config)).collect()
}

fn new_ca(now_s: u64, days: u16) -> anyhow::Result<Issued> {
    // Verifiers find an issuer by its subject, and trust two CAs during a rotation.
    let name = format!("raftcache CA {:016x}", rand::random::<u64>());
    let mut params = params(&name, now_s, now_s + u64::from(days.max(CA_DAYS_MIN)) * DAY_S);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = new_key()?;
    Ok(Issued {
        stem: "ca".to_owned(),
        certificate_pem: params.self_signed(&key)?.pem(),
        key_pem: key.serialize_pem(),
        summary: format!("a new CA, whose key no node needs; expires {}", params.not_after.date()),
    })
}

impl Issued {
    fn new(
        authority: &Authority,
        stem: String,
        params: CertificateParams,
        purpose: &str,
    ) -> anyhow::Result<Issued> {
        let summary = format!("{purpose}; expires {}", params.not_after.date());
        let key = new_key()?;
        let own = authority.issue(params, &key)?;
        let certificate_pem = to_pem(std::iter::once(&own).chain(authority.intermediates()));
        Ok(Issued { stem, certificate_pem, key_pem: key.serialize_pem(), summary })
    }
}

impl CreateArgs {
    /// The nodes to issue for; `None` is the shared `node.crt`. Adding only clients to a CA adds no node.
    fn node_names(&self, has_ca: bool) -> BTreeSet<Option<&str>> {
        let only_clients = has_ca && self.hosts.is_empty() && !self.clients.is_empty();
        let shared = (self.nodes.is_empty() && !only_clients).then_some(None);
        self.nodes.iter().map(|name| Some(name.as_str())).chain(shared).collect()
    }

    /// The names in the certificate of `node`, beside [`NODE_NAME`]. Only the local ones may be left out.
    fn hosts_of(&self, node: Option<&str>, authority: &Authority) -> anyhow::Result<Vec<String>> {
        let mut needed = self.hosts.clone();
        needed.extend(node.and_then(|name| host(name).ok()));
        let mut hosts = BTreeSet::from(LOCAL_HOSTS.map(str::to_owned));
        hosts.extend(needed.iter().cloned());
        needed.push(NODE_NAME.to_owned());
        let key = new_key()?;
        let forbidden = authority.forbidden(&needed, &key)?;
        ensure!(
            forbidden.is_empty(),
            "its name constraints forbid {}; a node needs its hosts and {NODE_NAME}",
            forbidden.join(", ")
        );
        let forbidden = authority.forbidden(&LOCAL_HOSTS.map(str::to_owned), &key)?;
        if !forbidden.is_empty() {
            let names = forbidden.join(", ");
            eprintln!("warning: the CA forbids {names}, so clients cannot use that for a node");
        }
        Ok(hosts.into_iter().filter(|host| !forbidden.contains(host)).collect())
    }

    /// A new CA comes first among the certificates.
    fn issue(&self, has_ca: bool) -> anyhow::Result<(Authority, Vec<Issued>)> {
        let now_s = SystemClock.wall_ms() / 1000;
        if !has_ca {
            let ca = new_ca(now_s, self.days)?;
            let authority =
                Authority::new(ca.certificate_pem.as_bytes(), ca.key_pem.as_bytes(), now_s)?;
            let mut issued = self.issue_from(&authority, has_ca, now_s)?;
            issued.insert(0, ca);
            return Ok((authority, issued));
        }
        let issued = read_ca_file(&self.dir, "ca.key").and_then(|key| {
            let authority = Authority::new(&read_ca_file(&self.dir, "ca.crt")?, &key, now_s)?;
            let issued = self.issue_from(&authority, has_ca, now_s)?;
            Ok((authority, issued))
        });
        let dir = self.dir.display();
        Ok(issued
            .map_err(|error| Error::Usage(format!("cannot use the CA in {dir}: {error:#}")))?)
    }

    fn issue_from(
        &self,
        authority: &Authority,
        has_ca: bool,
        now_s: u64,
    ) -> anyhow::Result<Vec<Issued>> {
        let wanted_s = now_s + u64::from(self.days) * DAY_S;
        let expires_s = authority.expires_s.min(wanted_s);
        let mut issued = Vec::new();
        for name in self.node_names(has_ca) {
            let mut hosts = self.hosts_of(name, authority)?;
            let purpose = format!("a node at {}", hosts.join(", "));
            hosts.push(NODE_NAME.to_owned());
            let stem = name.unwrap_or("node");
            // With a space, which no user's name has.
            let mut common_name = format!("raftcache {stem}");
            common_name.truncate(NAME_BYTES_MAX);
            let mut params = params(&common_name, now_s, expires_s);
            params.subject_alt_names = CertificateParams::new(hosts)?.subject_alt_names;
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            issued.push(Issued::new(authority, stem.to_owned(), params, &purpose)?);
        }
        for user in BTreeSet::from_iter(&self.clients) {
            let (stem, purpose) = (format!("client-{user}"), format!("the user {user}"));
            issued.push(Issued::new(authority, stem, params(user, now_s, expires_s), &purpose)?);
        }
        if expires_s < wanted_s {
            let days = (expires_s - now_s) / DAY_S;
            eprintln!("warning: the certificates expire with their CA, in {days} days");
        }
        Ok(issued)
    }

    /// Writes nothing if one of the files exists.
    fn create(&self) -> anyhow::Result<Vec<Issued>> {
        let has_ca = ["ca.crt", "ca.key"].iter().any(|name| self.dir.join(name).exists());
        let (_, issued) = self.issue(has_ca)?;
        let mut files = Vec::new();
        for Issued { stem, certificate_pem, key_pem, .. } in &issued {
            files.push((self.dir.join(format!("{stem}.key")), key_pem, PRIVATE));
            files.push((self.dir.join(format!("{stem}.crt")), certificate_pem, PUBLIC));
        }
        if let Some((path, ..)) = files.iter().find(|(path, ..)| path.symlink_metadata().is_ok()) {
            let hint = "to renew a certificate, move it and its key away first";
            return Err(Error::Usage(format!("{} exists; {hint}", path.display())).into());
        }
        std::fs::create_dir_all(&self.dir)
            .with_context(|| format!("cannot create {}", self.dir.display()))?;
        files.into_iter().try_for_each(|(path, text, mode)| write_new(&path, text, mode))?;
        Ok(issued)
    }
}

/// Writes a file that must not exist. The file has `mode` from its creation on.
pub fn write_new(path: &Path, text: impl AsRef<[u8]>, mode: u32) -> anyhow::Result<()> {
    let file = File::options().write(true).create_new(true).mode(mode).open(path);
    file.and_then(|mut file| file.write_all(text.as_ref()).and_then(|()| file.sync_all()))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Creates the certificates that `raftcache cert create --dir DIR` would, and prints nothing.
pub fn create_for_localhost(dir: &Path) -> anyhow::Result<()> {
    let (nodes, hosts, clients) = Default::default();
    CreateArgs { dir: dir.to_owned(), nodes, hosts, clients, days: DAYS_DEFAULT }.create().map(drop)
}

/// The PEM files of a cluster whose nodes share one certificate.
pub struct ClusterCertificates {
    /// The CAs that clients trust. A private key may stand beside them in `ca.crt`, and is left out.
    pub ca: String,
    /// The CAs that nodes trust: none above the one that signs, because a company's root signs for others too.
    pub nodes_ca: String,
    /// `None` if the CA existed.
    pub ca_key: Option<String>,
    pub node: String,
    pub node_key: String,
}

/// Issues a certificate for `hosts` from the CA in `ca_dir`, or from a new one. Writes nothing.
pub fn issue_for_cluster(
    ca_dir: Option<&Path>,
    hosts: Vec<String>,
) -> anyhow::Result<ClusterCertificates> {
    let (dir, nodes, clients) = (ca_dir.map(Path::to_owned).unwrap_or_default(), vec![], vec![]);
    let args = CreateArgs { dir, nodes, hosts, clients, days: DAYS_DEFAULT };
    let (authority, mut issued) = args.issue(ca_dir.is_some())?;
    let node =
        issued.pop().expect("without names of nodes, the last one is the shared certificate");
    Ok(ClusterCertificates {
        ca: to_pem(&authority.bundle),
        nodes_ca: to_pem(&authority.without_ancestors()?),
        ca_key: issued.pop().map(|new| new.key_pem),
        node: node.certificate_pem,
        node_key: node.key_pem,
    })
}

pub fn run(args: CertArgs) -> anyhow::Result<()> {
    let Command::Create(args) = args.command;
    for Issued { stem, summary, .. } in args.create()? {
        let path = args.dir.join(&stem);
        writeln!(std::io::stdout(), "wrote {}.crt and {stem}.key: {summary}", path.display())
            .context("cannot write the output")?;
    }
    Ok(())
}
