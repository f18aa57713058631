//! Containers of a project of Docker Compose that runs already. Whatever was done to them is undone when this
//! is dropped; they go on running.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};

use super::command::output;
use super::{ClientSettings, Cuts, Node};

/// Time for one command to the engine: more than `stop_grace_period` of `docker-compose.yml`.
const COMMAND: Duration = Duration::from_secs(120);

/// Our table of nftables in the network namespace of a container.
const TABLE: &str = "ip raftcache_jepsen";

#[derive(Debug)]
struct Container {
    id: String,
    /// Name of the service, by which others find it on the network.
    service: String,
    node: Node,
    /// When it was started, as the engine says. The engine starts a node again that has ended by itself.
    started: String,
    killed: bool,
    still: bool,
    cut_off: bool,
    /// It has [`TABLE`].
    filtered: bool,
}

impl Container {
    /// Gives commands to nftables in its network namespace. That is named by its file: where the engine runs on
    /// another machine, the number of its process would be that of some process here.
    fn nft(&self, commands: &str) -> anyhow::Result<()> {
        let namespace = inspect(&self.id, "{{.NetworkSettings.SandboxKey}}")?;
        ensure!(namespace.contains("netns"), "{} has no network of its own", self.service);
        output("nsenter", &[&format!("--net={namespace}"), "nft", commands], COMMAND).map(drop)
    }
}

#[derive(Debug)]
pub struct Compose {
    project: String,
    network: String,
    containers: Vec<Container>,
    /// Whether nftables can be used: it needs root, and the engine on this machine.
    filters: bool,
}

impl Drop for Compose {
    fn drop(&mut self) {
        if let Err(error) = self.heal() {
            eprintln!("project {} is not as it was: {error:#}", self.project);
        }
    }
}

fn docker(args: &[&str]) -> anyhow::Result<String> {
    output("docker", args, COMMAND)
}

fn inspect(id: &str, format: &str) -> anyhow::Result<String> {
    docker(&["inspect", "--format", format, id])
}

fn started(id: &str) -> anyhow::Result<String> {
    inspect(id, "{{if .State.Running}}{{.State.StartedAt}}{{end}}")
}

/// The rules at a receiver that hears nothing from `sender`. While the other way is open, the bare acknowledgements of TCP
/// must pass, or the receiver could send nothing either. They have no flag PSH, and at most 20 + 60 bytes (RFC 9293, 3.1).
fn deaf_to(sender: &str, both_ways: bool) -> String {
    let packets: &[&str] =
        if both_ways { &[""] } else { &["tcp flags & psh == psh", "ip length > 80"] };
    let rule = |packets| format!("add rule {TABLE} input ip saddr {sender} {packets} drop");
    Vec::from_iter(packets.iter().map(rule)).join("; ")
}

/// Where a port of the container is published.
fn published(id: &str, port: u16) -> anyhow::Result<String> {
    let told = docker(&["port", id, &format!("{port}/tcp")])?;
    let first = told.lines().find(|line| !line.starts_with('[')).context("it is not published")?;
    Ok(first.replace("0.0.0.0:", "127.0.0.1:"))
}

/// A container at the ports that it publishes on this machine.
fn local(id: &str, service: &str, clients: &Arc<ClientSettings>) -> anyhow::Result<Node> {
    let port = |port| published(id, port).with_context(|| format!("{service}, port {port}"));
    Ok(Node {
        name: service.to_owned(),
        grpc: port(8080)?,
        http: port(8081)?,
        resp: Some(port(7001)?),
        clients: Arc::clone(clients),
    })
}

impl Compose {
    /// Finds the containers of a project, in the order of their services. Clients reach them at `nodes`, in the same
    /// order, or else at their published ports.
    ///
    /// # Errors
    /// If none runs, or not as many as `nodes` are, or a port that is needed is not published.
    pub fn find(
        project: &str,
        nodes: Option<Vec<Node>>,
        clients: &Arc<ClientSettings>,
    ) -> anyhow::Result<Compose> {
        let label = format!("label=com.docker.compose.project={project}");
        let format = "{{.ID}} {{.Label \"com.docker.compose.service\"}}";
        let listed = docker(&["ps", "--filter", &label, "--format", format])?;
        let services = listed.lines().map(|line| line.split_once(' '));
        let mut services: Vec<_> =
            services.collect::<Option<_>>().context("docker ps names no service")?;
        ensure!(!services.is_empty(), "no container of project {project} runs: docker compose ls");
        services.sort_by_key(|(_, service)| *service);
        let nodes = match nodes {
            Some(nodes) => nodes,
            None => services
                .iter()
                .map(|(id, service)| local(id, service, clients))
                .collect::<anyhow::Result<_>>()?,
        };
        ensure!(
            nodes.len() == services.len(),
            "--addr: that cluster has {} nodes, but {} containers of project {project} run",
            nodes.len(),
            services.len()
        );
        let mut containers = Vec::new();
        for ((id, service), node) in services.into_iter().zip(nodes) {
            containers.push(Container {
                id: id.to_owned(),
                service: service.to_owned(),
                node: Node { name: service.to_owned(), ..node },
                started: started(id)?,
                killed: false,
                still: false,
                cut_off: false,
                filtered: false,
            });
        }
        let first = &containers[0].id;
        let networks = "{{range $name, $_ := .NetworkSettings.Networks}}{{println $name}}{{end}}";
        let networks = inspect(first, networks)?;
        let network = networks.lines().next().context("a container without a network")?.to_owned();
        let filters = containers[0].nft("list tables");
        if let Err(error) = &filters {
            eprintln!("without nftables a container is only cut off as a whole: {error:#}");
        }
        Ok(Compose { project: project.to_owned(), network, containers, filters: filters.is_ok() })
    }

    pub(super) fn filters(&self) -> bool {
        self.filters
    }

    pub(super) fn alive(&self) -> anyhow::Result<()> {
        for container in self.containers.iter().filter(|container| !container.killed) {
            let Container { id, service, .. } = container;
            ensure!(started(id)? == container.started, "{service} has ended: docker logs {id}");
        }
        Ok(())
    }

    pub(super) fn nodes(&self) -> Vec<Node> {
        self.containers.iter().map(|container| container.node.clone()).collect()
    }

    pub(super) fn describe(&self) -> String {
        format!("{} containers of the Compose project {}", self.containers.len(), self.project)
    }

    pub(super) fn kill(&mut self, at: usize) -> anyhow::Result<()> {
        let container = &mut self.containers[at];
        docker(&["kill", &container.id])?;
        container.killed = true;
        Ok(())
    }

    pub(super) fn stop(&mut self, at: usize) -> anyhow::Result<()> {
        let container = &mut self.containers[at];
        docker(&["stop", &container.id])?;
        container.killed = true;
        let Container { id, service, .. } = container;
        let code = inspect(id, "{{.State.ExitCode}}")?;
        ensure!(code == "0", "{service} has ended with exit code {code}: docker logs {id}");
        Ok(())
    }

    pub(super) fn start(&mut self, at: usize) -> anyhow::Result<()> {
        let container = &mut self.containers[at];
        docker(&["start", &container.id])?;
        container.killed = false;
        container.started = started(&container.id)?;
        Ok(())
    }

    pub(super) fn pause(&mut self, at: usize, still: bool) -> anyhow::Result<()> {
        let container = &mut self.containers[at];
        docker(&[if still { "pause" } else { "unpause" }, &container.id])?;
        container.still = still;
        Ok(())
    }

    /// A container that is cut from all others both ways leaves its network, and its clients do not reach it either.
    /// Other links are cut by nftables at their receiver.
    pub(super) fn cut(&mut self, cuts: &Cuts) -> anyhow::Result<()> {
        let all = 0..self.containers.len();
        let alone = |at: &usize| {
            let apart = |other| cuts.contains(&(*at, other)) && cuts.contains(&(other, *at));
            all.clone().filter(|other| other != at).all(apart)
        };
        if let Some(at) = all.clone().find(alone) {
            let container = &mut self.containers[at];
            docker(&["network", "disconnect", &self.network, &container.id])?;
            container.cut_off = true;
            return Ok(());
        }
        let address =
            format!("{{{{(index .NetworkSettings.Networks {:?}).IPAddress}}}}", self.network);
        for &(from, to) in cuts {
            if self.containers[from].killed || self.containers[to].killed {
                continue;
            }
            let sender = inspect(&self.containers[from].id, &address)?;
            let rules = deaf_to(&sender, cuts.contains(&(to, from)));
            self.containers[to].nft(&format!(
                "add table {TABLE}; add chain {TABLE} input {{ type filter hook input priority 0; }}; {rules}"
            ))?;
            self.containers[to].filtered = true;
        }
        Ok(())
    }

    fn heal_one(&mut self, at: usize) -> anyhow::Result<()> {
        let container = &mut self.containers[at];
        if container.cut_off {
            docker(&["network", "connect", &self.network, &container.id])?;
            container.cut_off = false;
        }
        // The rules went with the namespace if the container has ended since.
        if container.filtered && !container.killed {
            container.nft(&format!("add table {TABLE}; delete table {TABLE}"))?;
        }
        container.filtered = false;
        if container.still {
            self.pause(at, false)?;
        }
        if self.containers[at].killed {
            self.start(at)?;
        }
        Ok(())
    }

    /// Every container, also after one that cannot be healed.
    pub(super) fn heal(&mut self) -> anyhow::Result<()> {
        let healed = Vec::from_iter((0..self.containers.len()).map(|at| self.heal_one(at)));
        healed.into_iter().collect()
    }
}
