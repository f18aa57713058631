//! `raftcache init --add`: adds hosts to a directory that `init` wrote. The node with the highest id is the model, so a
//! new one has the operator's edits too. The files of the other nodes stay as they are.

use std::fs;
use std::io::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use raftcache_base::tls::NODE_NAME;
use raftcache_cli::cert::{self, PRIVATE, PUBLIC, write_new};
use raftcache_cli::exit::Error;
use raftcache_node::config::read_text;
use toml::{Table, Value};
use x509_parser::extensions::GeneralName;

use super::directory::{self, DEPLOY_SCRIPT};
use super::haproxy;
use super::hosts::{self, Host};
use super::plan::{GRPC_PORT, PEER_PORT};

struct Node {
    id: i64,
    host: Host,
    dir: PathBuf,
    settings: Table,
}

fn read(path: &Path) -> Result<String, Error> {
    let text = read_text(path).map(|(text, _)| text);
    text.map_err(|problem| Error::Usage(format!("{} {problem}", path.display())))
}

impl Node {
    fn read(dir: PathBuf) -> Result<Self, Error> {
        let file = dir.join("node.toml");
        let refused = |problem: &str| Error::Usage(format!("{}: {problem}", file.display()));
        let settings = read(&file)?.parse::<Table>().map_err(|error| refused(error.message()))?;
        let id = settings.get("node").and_then(|node| node.get("id")?.as_integer());
        let id = id.ok_or_else(|| refused("node.id is missing"))?;
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        let host = Host::parse(&name).map_err(|problem| refused(&problem))?;
        Ok(Node { id, host, dir, settings })
    }

    fn port(&self, key: &str, default: u16) -> u16 {
        let text = self.settings.get("listen").and_then(|listen| listen.get(key)?.as_str());
        text.and_then(|text| text.parse::<SocketAddr>().ok()).map_or(default, |it| it.port())
    }

    /// The settings of this node, for the node `id` on `host`.
    fn settings_for(&self, id: i64, host: &Host, seeds: &[String]) -> anyhow::Result<String> {
        let mut settings = self.settings.clone();
        settings.remove("advertise");
        let mut advertise = Table::new();
        for (key, value) in section(&mut settings, "listen")?.iter_mut() {
            let address = value.as_str().and_then(|text| text.parse::<SocketAddr>().ok());
            // A port that is closed to other machines stays so.
            let address = address.filter(|it| !it.ip().is_loopback() || host.is_loopback());
            let Some(port) = address.map(|it| it.port()) else { continue };
            *value = host.listen_address(port).into();
            if host.ip.is_none() {
                advertise.insert(key.clone(), host.address(port).into());
            }
        }
        settings.extend(
            (!advertise.is_empty()).then(|| ("advertise".to_owned(), Value::Table(advertise))),
        );
        section(&mut settings, "cluster")?.insert("seeds".to_owned(), seeds.to_vec().into());
        let node = section(&mut settings, "node")?;
        node.insert("id".to_owned(), id.into());
        if let Some(zone) = &host.zone {
            node.insert("zone".to_owned(), zone.as_str().into());
        } else if node.contains_key("zone") {
            bail!(Error::Usage("the nodes have zones; give --zones for the new hosts".to_owned()));
        }
        Ok(format!(
            "# Node {id}, written by raftcache init --add from the file of {}. It joins the running cluster.\n\n{settings}",
            self.host.name
        ))
    }

    /// The names in its certificate, such as that of a load balancer.
    fn certified_names(&self) -> anyhow::Result<Vec<String>> {
        let text = fs::read(self.dir.join("node.crt"))?;
        let (_, pem) = x509_parser::pem::parse_x509_pem(&text).ok().context("it is not PEM")?;
        let certificate = pem.parse_x509().ok().context("it is no certificate")?;
        let names = certificate.subject_alternative_name()?.context("it names no host")?;
        let names = names.value.general_names.iter().filter_map(|name| match *name {
            GeneralName::DNSName(name) => (name != NODE_NAME).then(|| name.to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                let ip = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                ip.ok().map(|ip| ip.to_string())
            }
            _ => None,
        });
        Ok(names.collect())
    }
}

fn section<'a>(settings: &'a mut Table, name: &str) -> Result<&'a mut Table, Error> {
    let found = settings.get_mut(name).and_then(Value::as_table_mut);
    found.ok_or_else(|| Error::Usage(format!("the last node.toml has no [{name}]")))
}

/// In the order of their ids.
fn read_nodes(dir: &Path) -> anyhow::Result<Vec<Node>> {
    let entries = dir.join("nodes").read_dir().map_err(|error| {
        Error::Usage(format!("--dir: {} is no directory of init: {error}", dir.display()))
    })?;
    let mut nodes = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.is_dir() {
            nodes.push(Node::read(path)?);
        }
    }
    nodes.sort_by_key(|node| node.id);
    Ok(nodes)
}

/// What `raftcache init --add` is given.
pub(super) struct Addition<'a> {
    pub dir: &'a Path,
    pub hosts: &'a [String],
    pub zones: &'a [String],
    pub names: &'a [String],
    pub ca_dir: Option<&'a Path>,
}

impl Addition<'_> {
    /// Returns the new nodes. They appear last, so the command can be repeated after a failure.
    pub fn write(&self) -> anyhow::Result<Vec<(i64, String)>> {
        let nodes = read_nodes(self.dir)?;
        let model = nodes.last().ok_or_else(|| Error::Usage("--dir has no node".to_owned()))?;
        let known = Vec::from_iter(nodes.iter().map(|node| &node.host));
        let hosts = hosts::parse(self.hosts, self.zones, &known).map_err(Error::Usage)?;
        let all = Vec::from_iter(known.into_iter().chain(&hosts));
        let seeds =
            Vec::from_iter(all.iter().map(|host| host.address(model.port("peer", PEER_PORT))));
        let certificates = self.certificates(model, &hosts)?;
        let staged = tempfile::Builder::new().prefix(".raftcache-init-").tempdir_in(self.dir)?;
        let proxy = self.proxy(model.id + 1, &hosts)?;
        let added = Vec::from_iter((model.id + 1..).zip(&hosts));
        for &(id, host) in &added {
            let dir = directory::create_node(staged.path(), host)?;
            write_new(&dir.join("node.toml"), model.settings_for(id, host, &seeds)?, PUBLIC)?;
            write_new(&dir.join("ca.crt"), &certificates.nodes_ca, PUBLIC)?;
            write_new(&dir.join("node.crt"), &certificates.node, PUBLIC)?;
            write_new(&dir.join("node.key"), &certificates.node_key, PRIVATE)?;
            for file in model.dir.read_dir()? {
                let file = file?;
                if file.path().is_file() && !dir.join(file.file_name()).exists() {
                    write_new(&dir.join(file.file_name()), fs::read(file.path())?, PRIVATE)?;
                }
            }
            directory::check(&dir, true)
                .map_err(|problem| Error::Usage(format!("node {id} would not start: {problem}")))?;
        }
        let is_other = |line: &&str| !line.starts_with("export RAFTCACHE_ADDR=");
        let env = read(&self.dir.join("env"))?;
        let env = String::from_iter(env.lines().filter(is_other).map(|line| format!("{line}\n")));
        self.replace(
            "env",
            &(env + &directory::address_variable(all, model.port("grpc", GRPC_PORT))),
        )?;
        self.replace("haproxy.cfg", &proxy)?;
        // That of 0.1.5 cannot choose hosts.
        if !read(&self.dir.join("deploy.sh"))?.contains("--only") {
            self.replace("deploy.sh", DEPLOY_SCRIPT)?;
        }
        for host in &hosts {
            let name = Path::new("nodes").join(&host.name);
            fs::rename(staged.path().join(&name), self.dir.join(&name))?;
        }
        fs::File::open(self.dir.join("nodes"))?.sync_all()?;
        Ok(added.into_iter().map(|(id, host)| (id, host.name.clone())).collect())
    }

    fn proxy(&self, first_id: i64, hosts: &[Host]) -> Result<String, Error> {
        let old = read(&self.dir.join("haproxy.cfg"))?;
        let new = haproxy::with_hosts(&old, first_id, hosts);
        if let Some(line) = old.lines().find(|line| !new.contains(line)) {
            return Err(Error::Usage(format!(
                "haproxy.cfg has a node that nodes/ lacks, so the id {first_id} may be taken: {}",
                line.trim()
            )));
        }
        match hosts.iter().all(|host| new.contains(&host.address_prefix())) {
            true => Ok(new),
            false => Err(Error::Usage("haproxy.cfg has no server line to copy".to_owned())),
        }
    }

    fn certificates(
        &self,
        model: &Node,
        hosts: &[Host],
    ) -> anyhow::Result<cert::ClusterCertificates> {
        if self.ca_dir.is_none() && !self.dir.join("ca.key").exists() {
            let problem =
                "the directory has no ca.key; give the directory of the cluster's CA as --ca";
            bail!(Error::Usage(problem.to_owned()));
        }
        let names = model.certified_names();
        let mut names = names.with_context(|| format!("node.crt of {}", model.host.name))?;
        names.extend(hosts.iter().map(|host| &host.name).chain(self.names).cloned());
        let issued = cert::issue_for_cluster(Some(self.ca_dir.unwrap_or(self.dir)), names)?;
        if self.ca_dir.is_some() && !read(&self.dir.join("ca.crt"))?.contains(&issued.ca) {
            bail!(Error::Usage("--ca is not the CA of this cluster's ca.crt".to_owned()));
        }
        Ok(issued)
    }

    /// The file is never half written, and keeps its mode.
    fn replace(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.dir.join(name);
        let write = || {
            let mut file = tempfile::NamedTempFile::new_in(self.dir)?;
            file.write_all(text.as_bytes())?;
            file.as_file().set_permissions(path.metadata()?.permissions())?;
            file.as_file().sync_all()?;
            file.persist(&path)?;
            anyhow::Ok(())
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }
}
