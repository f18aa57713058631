//! Nodes as processes of this machine. They are killed, and their files removed, when this is dropped.

use std::fmt;
use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use rand::RngExt as _;
use rand::rngs::SmallRng;
use rustix::process::{Pid, Signal, kill_process};

use super::proxy::Proxy;
use super::{ClientSettings, Cuts, Impairment, Node, Reset, SlowDisk};
use crate::spilling;

/// Shape of a cluster.
#[derive(Clone, Debug)]
pub struct Shape {
    /// The server.
    pub binary: PathBuf,
    /// The server of an earlier release, on which the first nodes start.
    pub old_binary: Option<PathBuf>,
    /// Nodes.
    pub nodes: usize,
    /// Nodes that may come and go beside them.
    pub spares: usize,
    /// Shards, `AUTO_SHARDS` or `UNSET_SHARDS`.
    pub shards: u16,
    /// Lines of the section `cluster` that replace defaults, such as limits.
    pub limits: Option<String>,
    /// `memory`, `wal` or `wal-async`.
    pub durability: String,
    /// Each node has a wall clock of its own, which can be set: needs libfaketime.
    pub own_clocks: bool,
    /// TLS on all ports, mutual TLS between the nodes, and a password.
    pub tls: bool,
    /// A password, also without TLS.
    pub password: bool,
    /// Compression and a tiny disk tier.
    pub tier: bool,
    /// An upgrade in `memory` durability does not get a longer log.
    pub default_log_size: bool,
}

impl Shape {
    pub const AUTO_SHARDS: u16 = 0;
    pub const UNSET_SHARDS: u16 = u16::MAX;

    /// Automatic shards split every few seconds. They stop at 16, because each needs 1 MiB.
    fn shard_settings(&self) -> String {
        match self.shards {
            Self::AUTO_SHARDS => {
                "shards = 'auto'\nmaxmemory = '16MiB'\nsplit_size = '1KiB'\nsplit_after = '1s'"
                    .to_owned()
            }
            Self::UNSET_SHARDS => String::new(),
            shards => format!("shards = {shards}"),
        }
    }

    /// Whether this is an upgrade whose logs keep the entries of the old level to its end.
    pub fn keeps_old_entries(&self) -> bool {
        self.old_binary.is_some() && !(self.durability == "memory" && self.default_log_size)
    }

    /// Whether the nodes name an eviction policy.
    pub fn names_policy(&self) -> bool {
        self.limits
            .iter()
            .flat_map(|lines| lines.lines())
            .any(|line| line.starts_with("eviction ="))
    }

    fn raft_settings(&self) -> &'static str {
        match self.keeps_old_entries() && self.durability == "memory" {
            // A log in memory keeps only 1/64 of this size.
            true => "[raft]\nsnapshot_log_size = \"256MiB\"\n",
            false => "",
        }
    }
}

/// Which of the two servers of a [`Shape`] a node runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Build {
    /// [`Shape::old_binary`].
    Old,
    /// [`Shape::binary`].
    New,
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Build::Old => "old",
            Build::New => "new",
        })
    }
}

#[derive(Debug)]
struct Member {
    node: Node,
    /// It keeps it when it is started again.
    build: Build,
    config: PathBuf,
    log: PathBuf,
    data: PathBuf,
    /// How far its wall clock is off, as libfaketime reads it.
    clock: PathBuf,
    child: Option<Child>,
    still: bool,
    /// It cannot write to files.
    full: bool,
    /// It is not one of the cluster's nodes now. Invariant: all of these are at the end.
    spare: bool,
}

impl Member {
    /// Empty for a spare node that never ran.
    fn logged(&self) -> anyhow::Result<String> {
        let log = std::fs::read(&self.log).with_context(|| self.log.display().to_string())?;
        Ok(String::from_utf8_lossy(&log).into_owned())
    }

    /// With the last lines of its log.
    fn ended(&self, status: ExitStatus) -> anyhow::Error {
        let log = self.logged().unwrap_or_else(|error| format!("{error:#}"));
        let lines: Vec<&str> = log.lines().collect();
        let end = lines[lines.len().saturating_sub(10)..].join("\n");
        anyhow!("{} has ended: {status}\n{end}", self.node.name)
    }
}

/// A node that does not answer for so long is replaced by others: the shortest that the server takes.
const REPLACE_AFTER: &str = "10s";

/// Where Debian, Fedora and Alpine have libfaketime.
const FAKETIME: [&str; 5] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketime.so.1",
    "/usr/lib64/faketime/libfaketime.so.1",
    "/usr/lib/faketime/libfaketime.so.1",
    "/usr/lib/faketime.so",
];

/// Begins the server so that a write past the limit for files is an error, as it is on a full disk, and not the end of
/// it (setrlimit(2), SIGXFSZ).
const SERVE: &str = "trap '' XFSZ; exec \"$0\" \"$@\"";

/// Smaller files hold no log and no snapshot, but what names the node: without it the node does not start.
const DAMAGED_MIN: u64 = 4 * 1024;
/// Bits that flip in a file.
const FLIPPED: usize = 3;

/// What is done to a file.
#[derive(Clone, Copy, Debug)]
pub enum Damage {
    /// A few bits flip.
    Flip,
    /// It loses its end.
    Truncate,
}

/// Where the last byte is that was written. Harm to the zeros that a log allocates ahead would test nothing.
fn last_written(path: &Path) -> std::io::Result<u64> {
    Ok(std::fs::read(path)?.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64)
}

/// In half of the cases it cuts into the last records, which looks like a torn write.
fn truncate(path: &Path, random: &mut SmallRng) -> std::io::Result<()> {
    let last = last_written(path)?;
    let shortest = if random.random() { last.saturating_sub(512) } else { 0 };
    File::options().write(true).open(path)?.set_len(random.random_range(shortest..=last))
}

fn flip_bits(path: &Path, random: &mut SmallRng) -> std::io::Result<()> {
    let last = last_written(path)?;
    let file = File::options().read(true).write(true).open(path)?;
    for _ in 0..FLIPPED {
        let (at, mut byte) = (random.random_range(0..=last), [0]);
        file.read_exact_at(&mut byte, at)?;
        file.write_all_at(&[byte[0] ^ (1 << random.random_range(0..8))], at)?;
    }
    Ok(())
}

#[derive(Debug)]
pub struct Processes {
    shape: Shape,
    members: Vec<Member>,
    proxy: Proxy,
    dir: tempfile::TempDir,
}

impl Drop for Processes {
    fn drop(&mut self) {
        for member in &mut self.members {
            if let Some(mut child) = member.child.take() {
                // An error means that it has ended by itself.
                drop(child.kill());
                drop(child.wait());
            }
        }
    }
}

/// The path of libfaketime, if it is installed.
pub fn faketime() -> Option<&'static str> {
    FAKETIME.into_iter().find(|library| Path::new(library).exists())
}

/// Ports that nobody listens on, below those that the system gives to outgoing connections.
fn free_ports(count: usize) -> anyhow::Result<Vec<u16>> {
    for _ in 0..1_000 {
        let first = rand::random_range(10_240_u16..30_000);
        let held: Vec<TcpListener> = (first..)
            .take(count)
            .map_while(|port| TcpListener::bind(("127.0.0.1", port)).ok())
            .collect();
        if held.len() == count {
            return Ok((first..).take(count).collect());
        }
    }
    bail!("no {count} free ports in a row")
}

impl Processes {
    /// Starts all nodes; [`super::Cluster::ready`] waits for them.
    pub async fn launch(shape: Shape) -> anyhow::Result<Processes> {
        ensure!(cfg!(target_os = "linux"), "partitions between processes need Linux");
        ensure!(
            !shape.own_clocks || faketime().is_some(),
            "nemesis: clock needs libfaketime (Debian: apt install libfaketime)"
        );
        let dir = tempfile::Builder::new().prefix("raftcache-jepsen-").tempdir()?;
        let (clients, security) = match (shape.tls, shape.password) {
            (true, _) => ClientSettings::with_tls(&shape.binary, &dir.path().join("tls"))?,
            (false, true) => ClientSettings::with_password(dir.path())?,
            (false, false) => Default::default(),
        };
        let clients = Arc::new(clients);
        let ports = free_ports(4 * (shape.nodes + shape.spares))?;
        let own = |port| SocketAddr::from(([127, 0, 0, 1], port));
        let peers: Vec<SocketAddr> = ports.chunks(4).map(|ports| own(ports[3])).collect();
        let proxy = Proxy::start(&peers).await.context("the proxy between the nodes")?;
        let (mut members, raft) = (Vec::new(), shape.raft_settings());
        for (at, ports) in ports.chunks(4).enumerate() {
            let id = at + 1;
            let [grpc, http, resp, peer] = [0, 1, 2, 3].map(|i| own(ports[i]).to_string());
            let config = dir.path().join(format!("node{id}.toml"));
            let seeds = proxy.addresses.iter().take(shape.nodes);
            let seeds: Vec<String> = seeds.map(ToString::to_string).collect();
            let data = dir.path().join(format!("data{id}"));
            let advertised = proxy.addresses[at].to_string();
            let limit = shape.limits.as_deref().unwrap_or_default();
            let tier = if shape.tier { spilling::settings(at, &data) } else { String::new() };
            let text = format!(
                "durability = {:?}\n[node]\nid = {id}\nzone = \"zone{id}\"\ndata_dir = {data:?}\n\
                 [listen]\ngrpc = {grpc:?}\nhttp = {http:?}\nresp = {resp:?}\npeer = {peer:?}\n\
                 [advertise]\npeer = {advertised:?}\n\
                 [cluster]\nseeds = {seeds:?}\nexpected_nodes = {}\n{}\n\
                 replace_after = {REPLACE_AFTER:?}\n{limit}{security}\n{tier}{raft}",
                shape.durability,
                shape.nodes,
                shape.shard_settings()
            );
            std::fs::write(&config, text)?;
            let (name, clients) = (format!("node {id}"), Arc::clone(&clients));
            let node = Node { name, grpc, http, resp: Some(resp), clients };
            let [log, clock] = ["log", "clock"].map(|of| dir.path().join(format!("node{id}.{of}")));
            // Also of a spare node that never starts: a log that cannot be read is a failure.
            std::fs::write(&log, "")?;
            let (child, still, full, spare) = (None, false, false, at >= shape.nodes);
            let build = if shape.old_binary.is_some() { Build::Old } else { Build::New };
            members.push(Member {
                node,
                build,
                config,
                log,
                data,
                clock,
                child,
                still,
                full,
                spare,
            });
        }
        let mut processes = Processes { shape, members, proxy, dir };
        (0..processes.members.len()).try_for_each(|at| processes.set_clock(at, 0))?;
        (0..processes.shape.nodes).try_for_each(|at| processes.start(at))?;
        Ok(processes)
    }

    pub fn nodes(&self) -> Vec<Node> {
        let members = self.members.iter().filter(|member| !member.spare);
        members.map(|member| member.node.clone()).collect()
    }

    pub(super) fn describe(&self) -> String {
        let Shape { binary, durability, shards, .. } = &self.shape;
        let shards = match *shards {
            Shape::AUTO_SHARDS => "automatic".to_owned(),
            Shape::UNSET_SHARDS => "default".to_owned(),
            shards => shards.to_string(),
        };
        let count = self.nodes().len();
        let old = self.shape.old_binary.as_ref().map(|old| format!("{}, then ", old.display()));
        let old = old.unwrap_or_default();
        format!("{count} processes of {old}{}, {shards} shards, {durability}", binary.display())
    }

    /// What it was launched with.
    pub fn shape(&self) -> &Shape {
        &self.shape
    }

    /// Standard output of a command of the server's binary, which must succeed within `limit`. It blocks.
    pub fn command(&self, args: &[&str], limit: Duration) -> anyhow::Result<String> {
        let mut command = Command::new(&self.shape.binary);
        super::command::run(self.node(0).clients.export(&mut command).args(args), limit)
    }

    /// Where the nodes' logs and data are.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The node at this position, which may be a spare one.
    pub fn node(&self, at: usize) -> &Node {
        &self.members[at].node
    }

    /// Its data directory.
    pub fn data(&self, at: usize) -> &Path {
        &self.members[at].data
    }

    /// All that its processes have printed.
    pub fn logged(&self, at: usize) -> anyhow::Result<String> {
        self.members[at].logged()
    }

    /// How its process has ended, if it has. From then on the node counts as stopped.
    pub fn exited(&mut self, at: usize) -> anyhow::Result<Option<ExitStatus>> {
        let status = self.members[at].child.as_mut().map(Child::try_wait).transpose()?.flatten();
        if status.is_some() {
            self.members[at].child = None;
            self.proxy.runs(at, None);
        }
        Ok(status)
    }

    /// Leaves logs and data where they are, for people.
    pub fn keep_files(&mut self) {
        self.dir.disable_cleanup(true);
    }

    /// An error if a node has ended that nobody killed.
    pub(super) fn alive(&mut self) -> anyhow::Result<()> {
        for member in &mut self.members {
            let Some(child) = &mut member.child else { continue };
            if let Some(status) = child.try_wait()? {
                return Err(member.ended(status));
            }
        }
        Ok(())
    }

    /// The first panic in the log of each node. A node lives on after one, so clients may not have seen it.
    pub fn panics(&self) -> Vec<String> {
        let first = |member: &Member| {
            let log = match member.logged() {
                Ok(log) => log,
                Err(error) => {
                    return Some(format!("{} may have panicked: {error:#}", member.node.name));
                }
            };
            let line = log.lines().find(|line| line.contains("panicked"))?;
            Some(format!("{} has panicked: {line}", member.node.name))
        };
        self.members.iter().filter_map(first).collect()
    }

    fn process(&self, at: usize) -> anyhow::Result<Pid> {
        let Member { node, child, .. } = &self.members[at];
        let child = child.as_ref().with_context(|| format!("{} does not run", node.name))?;
        let process = i32::try_from(child.id()).ok().and_then(Pid::from_raw);
        process.context("a process without a number")
    }

    fn signal(&self, at: usize, signal: Signal) -> anyhow::Result<()> {
        let said = || format!("{signal:?} to {}", self.members[at].node.name);
        kill_process(self.process(at)?, signal).with_context(said)
    }

    /// SIGKILL.
    pub fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        self.proxy.runs(at, None);
        let member = &mut self.members[at];
        if let Some(mut child) = member.child.take() {
            child.kill()?;
            child.wait()?;
        }
        member.still = false;
        Ok(())
    }

    /// SIGTERM, and waits for the end, which must be a good one.
    pub fn stop(&mut self, at: usize) -> anyhow::Result<()> {
        self.signal(at, Signal::TERM)?;
        let status = self.members[at].child.take().map(|mut child| child.wait()).transpose()?;
        self.proxy.runs(at, None);
        match status {
            Some(status) if !status.success() => Err(self.members[at].ended(status)),
            _ => Ok(()),
        }
    }

    /// Starts a node that does not run.
    pub fn start(&mut self, at: usize) -> anyhow::Result<()> {
        let member = &mut self.members[at];
        ensure!(member.child.is_none(), "{} runs already", member.node.name);
        let log = File::options().create(true).append(true).open(&member.log)?;
        let binary = match member.build {
            Build::Old => self.shape.old_binary.as_ref().context("no --old-binary")?,
            Build::New => &self.shape.binary,
        };
        let mut command = Command::new("/bin/sh");
        command.args(["-c", SERVE]).arg(binary).args(["serve", "--config"]);
        command.arg(&member.config).env_clear();
        if let Some(library) = faketime().filter(|_| self.shape.own_clocks) {
            command.env("LD_PRELOAD", library).env("FAKETIME_TIMESTAMP_FILE", &member.clock);
            // The file is read again each second, and only the wall clock is another one.
            command.env("FAKETIME_CACHE_DURATION", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        let child = command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| binary.display().to_string())?;
        self.proxy.runs(at, Some(child.id()));
        member.child = Some(child);
        member.full = false;
        Ok(())
    }

    /// Starts a node that does not run, on this build from now on.
    pub fn start_as(&mut self, at: usize, build: Build) -> anyhow::Result<()> {
        self.members[at].build = build;
        self.start(at)
    }

    /// One more node, of the new build, if there is a spare one; its position.
    pub fn add(&mut self) -> anyhow::Result<Option<usize>> {
        let Some(at) = self.members.iter().position(|member| member.spare) else { return Ok(None) };
        self.start_as(at, Build::New)?;
        self.members[at].spare = false;
        Ok(Some(at))
    }

    /// SIGTERM to the last node, which has come by [`Processes::add`], and waits for its end. Its disk is wiped.
    pub fn remove_last(&mut self) -> anyhow::Result<()> {
        let at = self.nodes().len() - 1;
        ensure!(at >= self.shape.nodes, "only nodes that were added are removed");
        self.stop(at)?;
        let member = &mut self.members[at];
        member.spare = true;
        Ok(std::fs::remove_dir_all(&member.data)?)
    }

    /// Kills a node and wipes its disk.
    pub fn wipe(&mut self, at: usize) -> anyhow::Result<()> {
        self.kill(at)?;
        Ok(std::fs::remove_dir_all(&self.members[at].data)?)
    }

    /// Kills a node and damages each of its larger files, which are logs and snapshots. Answers in how many.
    pub(super) fn damage(
        &mut self,
        at: usize,
        how: Damage,
        random: &mut SmallRng,
    ) -> anyhow::Result<usize> {
        self.kill(at)?;
        let (mut damaged, mut left) = (0, vec![self.members[at].data.clone()]);
        while let Some(dir) = left.pop() {
            for entry in std::fs::read_dir(dir)? {
                let entry = entry?;
                let length = entry.metadata()?.len();
                if entry.file_type()?.is_dir() {
                    // What was set aside is read by nobody.
                    left.extend((entry.file_name() != "set-aside").then(|| entry.path()));
                } else if length >= DAMAGED_MIN {
                    match how {
                        Damage::Flip => flip_bits(&entry.path(), random)?,
                        Damage::Truncate => truncate(&entry.path(), random)?,
                    }
                    damaged += 1;
                }
            }
        }
        Ok(damaged)
    }

    /// Nothing can be written to files by a node any more, or again.
    pub(super) fn fill_disk(&mut self, at: usize, full: bool) -> anyhow::Result<()> {
        limit_file_size(self.process(at)?, full.then_some(0))
            .with_context(|| format!("the limit for files of {}", self.members[at].node.name))?;
        self.members[at].full = full;
        Ok(())
    }

    /// The wall clock of a node is so many seconds off from now on.
    pub(super) fn set_clock(&self, at: usize, off_s: i64) -> anyhow::Result<()> {
        if self.shape.own_clocks {
            // Moved there as a whole: the node may read it at any time.
            let new = self.members[at].clock.with_extension("new");
            std::fs::write(&new, format!("{off_s:+}\n"))?;
            std::fs::rename(new, &self.members[at].clock)?;
        }
        Ok(())
    }

    pub(super) fn slow_disk(&self, at: usize, delay: Duration) -> anyhow::Result<SlowDisk> {
        SlowDisk::begin(self.process(at)?, delay, self.members[at].log.with_extension("strace"))
    }

    pub(super) fn impair(&self, at: usize, how: Impairment) {
        self.proxy.impair(at, how);
    }

    pub(super) fn reset(&self, at: usize, how: Reset) {
        self.proxy.reset(at, how);
    }

    pub(super) fn pause(&mut self, at: usize, still: bool) -> anyhow::Result<()> {
        self.signal(at, if still { Signal::STOP } else { Signal::CONT })?;
        self.members[at].still = still;
        Ok(())
    }

    pub(super) fn cut(&self, cuts: &Cuts) {
        self.proxy.cut(cuts);
    }

    pub(super) fn heal(&mut self) -> anyhow::Result<()> {
        self.proxy.heal();
        for at in 0..self.members.len() {
            self.set_clock(at, 0)?;
            if self.members[at].spare {
                continue;
            }
            if self.members[at].child.is_none() {
                self.start(at)?;
                continue;
            }
            if self.members[at].still {
                self.pause(at, false)?;
            }
            if self.members[at].full {
                self.fill_disk(at, false)?;
            }
        }
        Ok(())
    }
}

#[cfg(target_os = "linux")]
fn limit_file_size(process: Pid, bytes: Option<u64>) -> anyhow::Result<()> {
    use rustix::process::{Resource, Rlimit, prlimit};
    prlimit(Some(process), Resource::Fsize, Rlimit { current: bytes, maximum: None })?;
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn limit_file_size(_process: Pid, _bytes: Option<u64>) -> anyhow::Result<()> {
    anyhow::bail!("the fault `disk` needs Linux, which can change the limits of another process")
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn only_an_upgrade_in_memory_gets_a_longer_log() {
        let longer_and_replayed = |upgrades: bool, durability: &str, default_log_size| {
            let shape = Shape {
                binary: PathBuf::new(),
                old_binary: upgrades.then(PathBuf::new),
                nodes: 3,
                spares: 0,
                shards: 1,
                limits: None,
                durability: durability.to_owned(),
                own_clocks: false,
                tls: false,
                password: false,
                tier: false,
                default_log_size,
            };
            (shape.raft_settings().contains("snapshot_log_size"), shape.keeps_old_entries())
        };
        assert_eq!(longer_and_replayed(true, "memory", false), (true, true));
        assert_eq!(longer_and_replayed(true, "memory", true), (false, false));
        assert_eq!(longer_and_replayed(true, "wal", true), (false, true));
        assert_eq!(longer_and_replayed(false, "memory", false), (false, false));
    }

    #[test]
    fn damage_hits_what_was_written_and_not_the_zeros_behind_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let written = [7; 1_000];
        let mut random = SmallRng::seed_from_u64(1);
        for damage in [flip_bits, truncate].repeat(10) {
            std::fs::write(&file, [&written[..], &[0; 100_000]].concat()).unwrap();
            damage(file.path(), &mut random).unwrap();
            assert!(!std::fs::read(&file).unwrap().starts_with(&written));
        }
    }
}
