//! The compose file under a project name, an image name and ports of its own.

use std::process::{Command, Output};

use raftcache_test_support::ports::free_ports;

/// Seconds that any one command may take.
const TIMEOUT_S: &str = "400";

/// Containers, volumes and image; all are removed when this is dropped, whatever happened before.
#[derive(Debug)]
pub struct Stack {
    env: Vec<(String, String)>,
    project: String,
    image: String,
    /// Scratch directory of `make image`.
    dir: tempfile::TempDir,
    /// gRPC address of each node, that of the profile `scale` among them.
    pub grpc: Vec<String>,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim().to_owned()
}

/// Standard output of a command that must succeed; the error says what it wrote.
fn output(command: &mut Command) -> Result<String, String> {
    let Output { status, stdout, stderr } =
        command.output().map_err(|error| format!("{command:?}: {error}"))?;
    let (stdout, stderr) = (text(&stdout), text(&stderr));
    if status.success() {
        Ok(stdout)
    } else {
        Err(format!("{command:?}: {status}\n{stdout}\n{stderr}"))
    }
}

/// A command that is ended when it takes too long.
fn bounded(program: &str, args: &[&str]) -> Command {
    let mut command = Command::new("timeout");
    command.args(["--kill-after=10", TIMEOUT_S, program]).args(args);
    command.current_dir(env!("CARGO_MANIFEST_DIR"));
    command
}

/// One container beside the stack, with a node that is a cluster by itself and nothing set but its memory.
/// Removed when this is dropped.
#[derive(Debug)]
pub struct Lone {
    name: String,
    /// Addresses.
    pub grpc: String,
    pub http: String,
    pub resp: String,
}

impl Lone {
    /// Runs the image of `stack` with so much memory (`512m`).
    pub fn run(stack: &Stack, memory: &str) -> Lone {
        let name = format!("{}-lone", stack.project);
        let ports: Vec<String> =
            free_ports(3, 1).into_iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let publish = [(0, 8080), (1, 8081), (2, 7001)]
            .map(|(at, inner): (usize, u16)| format!("--publish={}:{inner}", ports[at]));
        let [grpc, http, resp] = [&ports[0], &ports[1], &ports[2]].map(String::clone);
        let set = [
            "RAFTCACHE_NODE__ID=1".to_owned(),
            "RAFTCACHE_PUBLISHED_ON=127.0.0.1".to_owned(),
            "RAFTCACHE_DURABILITY=memory".to_owned(),
            "RAFTCACHE_CLUSTER__EXPECTED_NODES=1".to_owned(),
            "RAFTCACHE_CLUSTER__REPLICAS=1".to_owned(),
            format!("RAFTCACHE_ADVERTISE__GRPC={grpc}"),
            format!("RAFTCACHE_ADVERTISE__HTTP={http}"),
            format!("RAFTCACHE_ADVERTISE__RESP={resp}"),
            "RAFTCACHE_ADVERTISE__PEER=127.0.0.1:9001".to_owned(),
        ];
        let set: Vec<String> = set.iter().map(|set| format!("--env={set}")).collect();
        let (memory, swap) = (format!("--memory={memory}"), format!("--memory-swap={memory}"));
        // Before it runs: what is left of a failed start goes as well.
        let lone = Lone { name, grpc, http, resp };
        let mut args = vec!["run", "--detach", "--name", &lone.name, &memory, &swap];
        args.extend(publish.iter().chain(&set).map(String::as_str));
        args.push(&stack.image);
        docker(&args).unwrap();
        lone
    }

    /// Whether it runs, and whether the kernel has killed anything in it.
    pub fn state(&self) -> String {
        let format = "{{.State.Status}} {{.State.OOMKilled}} {{.RestartCount}}";
        docker(&["inspect", "--format", format, &self.name]).unwrap()
    }

    /// Memory as the engine counts it.
    pub fn memory(&self) -> String {
        docker(&["stats", "--no-stream", "--format", "{{.MemUsage}}", &self.name]).unwrap()
    }
}

impl Drop for Lone {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = bounded("docker", &["logs", "--tail=60", &self.name]).output();
            eprintln!(
                "--- {}\n{}",
                self.name,
                logs.map_or_else(|e| e.to_string(), |l| text(&l.stderr))
            );
        }
        if let Err(error) = docker(&["rm", "--force", "--volumes", &self.name]) {
            eprintln!("left behind: {error}");
        }
    }
}

fn docker(args: &[&str]) -> Result<String, String> {
    output(&mut bounded("docker", args))
}

/// Why there is nothing to test here.
pub fn missing() -> Option<String> {
    if !cfg!(target_os = "linux") {
        return Some("the image needs a binary for Linux".to_owned());
    }
    let first_line = |error: String| error.lines().last().unwrap_or_default().to_owned();
    let server = match docker(&["version", "--format", "{{.Server.Os}}/{{.Server.Arch}}"]) {
        Ok(server) => server,
        Err(error) => return Some(format!("no Docker engine answers: {}", first_line(error))),
    };
    let own = match std::env::consts::ARCH {
        "x86_64" => "linux/amd64",
        "aarch64" => "linux/arm64",
        other => other,
    };
    if server != own {
        return Some(format!("the engine is for {server}, this machine for {own}"));
    }
    let compose =
        [bounded("docker", &["compose", "version"]), bounded("docker-compose", &["version"])];
    if !compose.into_iter().any(|mut command| output(&mut command).is_ok()) {
        return Some("neither docker compose nor docker-compose answers".to_owned());
    }
    output(&mut bounded("make", &["--version"])).err().map(first_line)
}

impl Stack {
    /// Makes the image of the binary under test; starts nothing.
    pub fn build() -> Stack {
        let project = format!("raftcache-test-{:08x}", rand::random::<u32>());
        let image = format!("{project}:local");
        let ports = free_ports(24, 1);
        // Said here and not left to the defaults: a file .env of the user counts less than these.
        let own = [
            ("COMPOSE_PROJECT_NAME", project.as_str()),
            ("RAFTCACHE_DURABILITY", "wal"),
            ("RAFTCACHE_BIND", "127.0.0.1"),
            ("RAFTCACHE_MEMORY", "1g"),
        ];
        let mut env: Vec<(String, String)> =
            own.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        for (i, fronts) in ports.chunks(6).enumerate() {
            for (name, port) in
                ["GRPC", "HTTP", "RESP", "RESP_CLUSTER", "SENTINEL", "RESP_SENTINEL"]
                    .iter()
                    .zip(fronts)
            {
                env.push((format!("RAFTCACHE_{name}_PORT_{}", i + 1), port.to_string()));
            }
        }
        let grpc = ports.chunks(6).map(|pair| format!("127.0.0.1:{}", pair[0])).collect();
        let dir = tempfile::tempdir().unwrap();
        let stack = Stack { env, project, image, dir, grpc };
        let run_dir = format!("RUN_DIR={}", stack.dir.path().display());
        let binary = concat!("BINARY=", env!("CARGO_BIN_EXE_raftcache"));
        println!("{}", stack.make(&["image", binary, &run_dir]).unwrap());
        stack
    }

    /// `make ARGS`, for this project and image.
    pub fn make(&self, args: &[&str]) -> Result<String, String> {
        let mut command = bounded("make", &["--no-print-directory"]);
        // Variables of a make or a shell that this test was started from are none of ours.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            let prefixes = ["RAFTCACHE_", "COMPOSE", "MAKE", "MFLAGS", "TLS"];
            if prefixes.iter().any(|prefix| text.starts_with(prefix)) {
                command.env_remove(&name);
            }
        }
        command.args(args).arg(format!("IMAGE={}", self.image)).envs(self.env.iter().cloned());
        output(&mut command)
    }

    /// `make up`.
    pub fn up(&self) {
        println!("{}", self.make(&["up", "WAIT_S=180"]).unwrap());
    }

    fn compose(&self, args: &[&str]) {
        output(&mut self.compose_command(args)).unwrap();
    }

    /// Runs node 1 with this RAFTCACHE_BIND until it ends, and publishes nothing. Returns why it failed.
    pub fn refusal_with_bind(&self, address: &str) -> String {
        let mut run = self.compose_command(&["run", "--rm", "--no-deps", "-T", "node1"]);
        output(run.env("RAFTCACHE_BIND", address)).unwrap_err()
    }

    fn compose_command(&self, args: &[&str]) -> Command {
        let v2 = output(&mut bounded("docker", &["compose", "version"])).is_ok();
        let compose = if v2 { ("docker", &["compose"][..]) } else { ("docker-compose", &[][..]) };
        let mut command = bounded(compose.0, &[compose.1, args].concat());
        command.envs(self.env.iter().cloned()).env("RAFTCACHE_IMAGE", &self.image);
        command
    }

    /// The fourth node, as docs/operate/deploy.md has it.
    pub fn scale(&self) {
        self.compose(&["--profile", "scale", "up", "--detach", "--no-build", "node4"]);
    }

    /// A container and its volume are gone for good.
    pub fn lose(&self, at: usize) {
        let node = format!("node{}", at + 1);
        self.compose(&["rm", "--stop", "--force", &node]);
        docker(&["volume", "rm", &format!("{}_{node}", self.project)]).unwrap();
    }

    /// `make down`: the volumes stay.
    pub fn down(&self) {
        self.make(&["down"]).unwrap();
    }

    /// Id of a node's container, by position.
    fn container(&self, at: usize) -> String {
        let project = format!("label=com.docker.compose.project={}", self.project);
        let service = format!("label=com.docker.compose.service=node{}", at + 1);
        let list = ["ps", "--all", "--quiet", "--filter", &project, "--filter", &service];
        let found = docker(&list).unwrap();
        assert_eq!(found.lines().count(), 1, "containers of node {}: {found:?}", at + 1);
        found
    }

    pub fn inspect(&self, at: usize, format: &str) -> String {
        docker(&["inspect", "--format", format, &self.container(at)]).unwrap()
    }

    /// `docker network connect` or `disconnect`, without further options.
    pub fn network(&self, verb: &str, at: usize) {
        docker(&["network", verb, &format!("{}_default", self.project), &self.container(at)])
            .unwrap();
    }

    /// SIGKILL.
    pub fn kill(&self, at: usize) {
        docker(&["kill", &self.container(at)]).unwrap();
    }

    /// SIGTERM, and how it ended: state, exit code, whether memory ran out.
    pub fn stop(&self, at: usize) -> String {
        docker(&["stop", &self.container(at)]).unwrap();
        self.inspect(at, "{{.State.Status}} {{.State.ExitCode}} {{.State.OOMKilled}}")
    }

    /// The process is not root's, its memory has a limit, and only its volume can be written.
    pub fn is_confined(&self) {
        // A health check may run beside process 1.
        let top = docker(&["top", &self.container(0), "-eo", "pid,uid"]).unwrap();
        let mut users = top.lines().skip(1).map(|line| line.split_whitespace().nth(1).unwrap());
        assert!(users.all(|user| user != "0"), "{top}");
        assert_eq!(self.inspect(0, "{{.Config.User}}"), "65532:65532");
        let limits = self.inspect(0, "{{.HostConfig.Memory}} {{.HostConfig.ReadonlyRootfs}}");
        assert_eq!(limits, format!("{} true", 1u64 << 30));
    }
}

impl Drop for Stack {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let project = format!("label=com.docker.compose.project={}", self.project);
            let found = docker(&["ps", "--all", "--quiet", "--filter", &project]);
            for container in found.unwrap_or_default().lines() {
                let mut logs = bounded("docker", &["logs", "--tail=40", container]);
                match logs.output() {
                    Ok(logs) => eprintln!("--- {container}\n{}", text(&logs.stderr)),
                    Err(error) => eprintln!("--- {container}: {error}"),
                }
            }
        }
        let removed = self.make(&["down", "VOLUMES=1"]);
        for result in [removed, docker(&["image", "rm", &self.image])] {
            if let Err(error) = result {
                eprintln!("left behind: {error}");
            }
        }
    }
}
