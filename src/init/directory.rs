//! Writes the directory of `raftcache init`. It is built and checked under another name, so it appears whole or not at all.

use std::fs::{self, DirBuilder, File, Permissions};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use raftcache_base::auth::User;
use raftcache_cli::cert::{self, PRIVATE, PUBLIC, write_new};
use raftcache_cli::exit::Error;
use raftcache_node::config::{self, Override, Sources};

use super::hosts::Host;
use super::plan::{ADMIN_PASSWORD_FILE, ADMIN_USER, GRPC_PORT, Plan, SentinelLogin, new_password};
use super::{haproxy, node_toml};

const OWNER_ONLY: u32 = 0o700;
pub(super) const DEPLOY_SCRIPT: &str = include_str!("deploy.sh");

/// `text` as one word of a POSIX shell.
pub(super) fn shell_word(text: &str) -> String {
    if text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-,:".contains(c)) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

pub(super) fn create(dir: &Path, plan: &Plan) -> anyhow::Result<()> {
    // Without a final slash, behind which a dangling link would look absent.
    let dir = std::path::absolute(dir).context("--dir")?.components().collect::<PathBuf>();
    let Some(parent) = dir.parent().filter(|_| dir.symlink_metadata().is_err()) else {
        bail!(Error::Usage(format!(
            "{} exists, and init overwrites nothing; choose another --dir",
            dir.display()
        )));
    };
    let name = dir.to_str().ok_or_else(|| Error::Usage("--dir is not UTF-8".to_owned()))?;
    let staged = fs::create_dir_all(parent).and_then(|()| {
        let mut builder = tempfile::Builder::new();
        builder
            .prefix(".raftcache-init-")
            .permissions(Permissions::from_mode(OWNER_ONLY))
            .tempdir_in(parent)
    });
    let mut staged = staged.with_context(|| format!("cannot create {name}"))?;
    write_files(staged.path(), name, plan)?;
    // This fails if a file, or a directory with files, has taken the name meanwhile.
    fs::rename(staged.path(), &dir).with_context(|| format!("cannot create {name}"))?;
    staged.disable_cleanup(true);
    File::open(parent)
        .and_then(|parent| parent.sync_all())
        .with_context(|| format!("cannot flush {name}"))
}

/// Creates the directory of a host below `dir`, with its `install.sh`.
pub(super) fn create_node(dir: &Path, host: &Host) -> anyhow::Result<PathBuf> {
    let dir = dir.join("nodes").join(&host.name);
    let created = DirBuilder::new().recursive(true).mode(OWNER_ONLY).create(&dir);
    created.with_context(|| format!("cannot create {}", dir.display()))?;
    write_new(&dir.join("install.sh"), include_str!("install.sh"), OWNER_ONLY)?;
    Ok(dir)
}

fn write_files(dir: &Path, final_name: &str, plan: &Plan) -> anyhow::Result<()> {
    let names = plan.hosts.iter().map(|host| &host.name).chain(&plan.names).cloned().collect();
    let certificates = cert::issue_for_cluster(plan.ca_dir.as_deref(), names)?;
    let password = plan.password.clone().unwrap_or_else(new_password);
    let users = acl_file(plan, &password)?;
    let sentinel_password = match &plan.sentinel_login {
        SentinelLogin::Kept(password) => password.clone(),
        SentinelLogin::New | SentinelLogin::Open => new_password(),
    };
    let line = |text: &[u8]| [text, b"\n"].concat();
    let (password, sentinel_password) = (line(&password), line(&sentinel_password));
    write_new(&dir.join("ca.crt"), &certificates.ca, PUBLIC)?;
    if let Some(key) = &certificates.ca_key {
        write_new(&dir.join("ca.key"), key, PRIVATE)?;
    }
    write_new(&dir.join("password"), &password, PRIVATE)?;
    if let Some(password) = &plan.default_password {
        write_new(&dir.join("default-password"), line(password), PRIVATE)?;
    }
    if plan.sentinel_login != SentinelLogin::Open {
        write_new(&dir.join("sentinel-password"), &sentinel_password, PRIVATE)?;
    }
    write_new(&dir.join("env"), environment(final_name, plan), PUBLIC)?;
    write_new(&dir.join("haproxy.cfg"), haproxy::render(&plan.hosts), PUBLIC)?;
    write_new(&dir.join("deploy.sh"), DEPLOY_SCRIPT, OWNER_ONLY)?;

    let of_nodes = [
        ("password", &password[..], PRIVATE),
        (ADMIN_PASSWORD_FILE, &password[..], PRIVATE),
        ("sentinel-password", &sentinel_password[..], PRIVATE),
        ("users.acl", users.as_bytes(), PRIVATE),
        ("node.crt", certificates.node.as_bytes(), PUBLIC),
        ("node.key", certificates.node_key.as_bytes(), PRIVATE),
        ("ca.crt", certificates.nodes_ca.as_bytes(), PUBLIC),
    ];
    for (host, id) in plan.hosts.iter().zip(1..) {
        let node_dir = create_node(dir, host)?;
        for (name, text, mode) in of_nodes {
            if node_toml::has_file(plan, name) {
                write_new(&node_dir.join(name), text, mode)?;
            }
        }
        write_new(&node_dir.join("node.toml"), node_toml::render(plan, id, host), PUBLIC)?;
        check(&node_dir, id == 1)
            .map_err(|problem| Error::Usage(format!("node {id} would not start: {problem}")))?;
    }
    Ok(())
}

/// Reads a node's files as its start does. All nodes have the same users, whose hashing is slow.
pub(super) fn check(dir: &Path, reads_users: bool) -> Result<(), String> {
    let here = |(key, file): &(&str, &str)| Override {
        flag: String::new(),
        key: (*key).to_owned(),
        value: dir.join(file).to_string_lossy().into_owned(),
    };
    let sources = Sources {
        file: Some(dir.join("node.toml")),
        env: Vec::new(),
        flags: node_toml::FILES
            .iter()
            .filter(|(_, file)| dir.join(file).exists())
            .map(here)
            .collect(),
    };
    let describe = |config::Error(problems)| {
        Vec::from_iter(problems.iter().map(|it| format!("{} {}", it.key, it.problem))).join("; ")
    };
    let config = config::load(&sources).map_err(describe)?.config;
    config.load_security().map_err(describe)?;
    if reads_users {
        config
            .auth
            .new_sources(&Default::default(), &mut Vec::new())
            .map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// The passwords in it are salted hashes.
fn acl_file(plan: &Plan, password: &[u8]) -> anyhow::Result<String> {
    let mut users = plan.users.clone();
    if plan.defines_default_user() {
        let rule = [b">", password].concat();
        users.push(User::parse(ADMIN_USER, "on ~* &* +@all")?.with_rules([&rule[..]])?);
    }
    Ok(users.iter().map(|user| format!("user {} {}\n", user.name(), user.rules())).collect())
}

/// The line of the file `env` that names the nodes.
pub(super) fn address_variable<'a>(hosts: impl IntoIterator<Item = &'a Host>, port: u16) -> String {
    let addresses = Vec::from_iter(hosts.into_iter().map(|host| host.address(port)));
    format!("export RAFTCACHE_ADDR={}\n", shell_word(&addresses.join(",")))
}

fn environment(dir: &str, plan: &Plan) -> String {
    let variables = [
        ("CACERT", format!("{dir}/ca.crt")),
        ("USER", plan.admin().to_owned()),
        ("PASSWORD_FILE", format!("{dir}/password")),
    ];
    let lines =
        variables.map(|(name, value)| format!("export RAFTCACHE_{name}={}\n", shell_word(&value)));
    format!(
        "# Points the raftcache commands at this cluster. Correct the paths if you move the directory.\n{}{}",
        lines.concat(),
        address_variable(&plan.hosts, GRPC_PORT)
    )
}
