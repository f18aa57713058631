//! The top-level commands: parses the arguments and dispatches.

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches as _, Parser, Subcommand};
use raftcache_cli::admin::{
    alarm, controller, eviction, follow, node, rebalance, replicas, shard, upgrade,
};
use raftcache_cli::connection::target;
use raftcache_cli::data::{call, keys, scan, watch};
use raftcache_cli::diagnostics::{breakers, check, hot_keys, log_level, slowlog, status, top};
use raftcache_cli::{
    backup, bench, cert, exit, kubernetes, lock, redis_export, redis_import, users,
};

use crate::local_node::LocalNode;
use crate::{config, dev, doctor, help, init, local_files, manual, serve, store};

/// A Raft-backed, strongly consistent, sharded cache.
#[derive(Debug, Parser)]
#[command(name = "raftcache", version, propagate_version = true, after_help = exit::HELP)]
#[command(long_version = upgrade::long_version())]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Write the configuration, certificates and passwords of a new cluster, and print the next commands.
    ///
    /// The command creates one new directory, and overwrites nothing. It contacts no host. The nodes present a plain
    /// Redis on port 6379, and all their ports need a password. With `--add`, it adds hosts to the directory instead.
    Init(Box<init::Args>),
    /// Run one node.
    ///
    /// Exit code 1 if the node cannot start.
    Serve(Box<serve::Args>),
    /// Run a whole cluster on this machine, in one process.
    ///
    /// It logs only warnings and errors, unless you give `--log-level` or `--log-filter`. With `--tls`, it keeps the
    /// certificates and the password in the subdirectory `tls` of `--data-dir`, and prints commands that use them. Exit
    /// code 2 if a port is in use, and 1 if a node cannot start for another reason.
    Dev(dev::Args),
    /// Show nodes, shards and alarms. Exit code 1 if a node is missing or not ready, or an alarm is active.
    ///
    /// The exit code is also 1 if a node refuses writes.
    Status(target::TargetArgs),
    /// Check whether a node is ready. Exit code 0 only if it is.
    ///
    /// With several addresses, all nodes must be ready. The command needs no user, but only a user learns why a node is
    /// not ready.
    Health(status::HealthArgs),
    /// List and acknowledge alarms.
    #[command(subcommand)]
    Alarm(alarm::Command),
    /// List, drain, remove or replace nodes, or put one into maintenance.
    #[command(subcommand)]
    Node(node::Command),
    /// List, add, remove, split or recover shards.
    ///
    /// `recover` exits with 1 if keys were refused or evicted.
    #[command(subcommand)]
    Shard(shard::Command),
    /// Show or change the number of replicas.
    #[command(subcommand)]
    Replicas(replicas::Command),
    /// Transfer the leadership of a shard.
    #[command(subcommand)]
    Leader(shard::LeaderCommand),
    /// Spread leaders over the nodes, and wait for replica moves. The cluster balances replicas automatically.
    Rebalance(rebalance::Args),
    /// Show or cancel slot migrations.
    Migrations(shard::MigrationsArgs),
    /// Verify the memory of every node. Exit code 1 if a replica is damaged.
    ///
    /// The exit code is also 1 if a node does not reply.
    Check(target::TargetArgs),
    /// Check limits, clocks, disks, ports, addresses and certificates, and say what to do. Exit code 1 for an error.
    Doctor(doctor::Args),
    /// Show or change the log level of running nodes.
    LogLevel(log_level::Args),
    /// List the slow requests of all nodes, and where their time went. Exit code 1 if a node is missing.
    Slowlog(slowlog::Args),
    /// Show what takes the time and the memory of the whole cluster. Exit code 1 if the answer is partial.
    Top(top::Args),
    /// List the cluster's hot keys, or change how they are detected and mitigated.
    HotKeys(hot_keys::Args),
    /// Show the circuit breakers of all nodes. Exit code 1 if a node is missing.
    CircuitBreakers(target::TargetArgs),
    /// Create, verify or restore a backup, also to a point in time.
    ///
    /// `verify` and `restore` exit with 1 if the backup is damaged; `restore` also if keys were refused or evicted.
    #[command(subcommand)]
    Backup(backup::Command),
    /// Copy the keys of a running Redis, Valkey or Dragonfly. Exit code 1 if a key is not copied, or is evicted.
    Import(Box<redis_import::Args>),
    /// Write all keys to an RDB file, or into a running Redis or Valkey. Exit code 1 if something is not exported.
    Export(Box<redis_export::Args>),
    /// Keep this cluster as a read-only copy of another one, or promote it.
    ///
    /// `promote` exits with 1 if the cluster is promoted, but its copy was incomplete, or a shard did not report it.
    #[command(subcommand)]
    Follow(follow::Command),
    /// Recover the controller, the Raft group that holds the cluster state.
    #[command(subcommand)]
    Controller(controller::Command),
    /// Show or change the eviction policy and the size of the cache.
    #[command(subcommand)]
    Eviction(eviction::Command),
    /// Show or raise the cluster's level during a rolling upgrade.
    ///
    /// `status` exits with 0 even if the upgrade is not finished. `finish` exits with 2 if a node has an older build,
    /// or if you do not confirm; without a terminal it needs `--yes`. It exits with 3 if a node is down, slots are
    /// moving, or a shard has not followed within 30 s.
    #[command(subcommand)]
    Upgrade(upgrade::Command),
    /// Add, list or remove users, or change a password.
    ///
    /// The commands need `@admin`. They warn while `default` has no password, because every client then has its rights.
    /// To change rights later, use `raftcache call ACL SETUSER`.
    #[command(subcommand)]
    User(users::Command),
    /// Run a hook of the Helm chart.
    #[command(subcommand)]
    Kubernetes(kubernetes::Command),
    /// Create a CA and TLS certificates.
    Cert(cert::CertArgs),
    /// Read a key. Exit code 1 if it is absent.
    ///
    /// With `--json`, `get`, `set`, `del` and `incr` print the version as the number `version` and as the string
    /// `version_str`. Use the string in JavaScript and `jq`, which round numbers above 2^53.
    Get(keys::GetArgs),
    /// Set a key. Exit code 1 if the condition does not hold.
    Set(keys::SetArgs),
    /// Delete a key. Exit code 1 if it was absent.
    Del(keys::DelArgs),
    /// Increment an integer and print the result. An absent key counts as 0.
    Incr(keys::IncrArgs),
    /// List keys, one per line, unordered. Exit code 1 if no key matches.
    ///
    /// In a pipe, keys are printed unchanged. On a terminal, control characters and invalid UTF-8 are escaped. With
    /// `--json`, each line is an object with `key`, or with `key_bytes` for a binary key.
    Scan(scan::Args),
    /// Print every change of a key, a prefix or all keys.
    Watch(watch::Args),
    /// Run a Redis data command, for example SETBIT k 7 1. Exit code 1 if its reply is an error.
    ///
    /// The reply is printed as by `redis-cli`: with types and quotes on a terminal, and unchanged in a pipe. An error
    /// reply goes to standard error; a stopped script counts as one. `--json` prints the body of `POST /call`, with
    /// `value_bytes` instead of `value_base64`.
    ///
    /// A flag after the command is refused. To send it as an argument, write `raftcache call -- SET k --json`.
    Call(call::Args),
    /// List or break locks, or run a command while holding one.
    #[command(subcommand)]
    Lock(lock::Command),
    /// Check a configuration file.
    #[command(subcommand)]
    Config(config::Command),
    /// Inspect a data directory.
    Store(store::Args),
    /// Generate load and measure a running cluster.
    ///
    /// The command ignores `RAFTCACHE_ADDR`, so that it cannot load a cluster by accident. A plain number in
    /// `--duration` and `--warmup` means seconds. Exit code 1 if an operation or a connection fails.
    ///
    /// The TLS and user flags apply to `--target`, and to each `--compare` of the same program. Their variables apply
    /// only to raftcache. For etcd the command takes certificates, but no password.
    Bench(bench::Args),
    /// Print shell completions.
    Completions {
        /// For example bash: source <(raftcache completions bash)
        shell: clap_complete::Shell,
    },
    /// Write a manual page for each command into a directory.
    Man {
        /// For example ~/.local/share/man/man1; created if it does not exist
        dir: PathBuf,
    },
}

impl Cli {
    /// Runs the command of this process to completion, and reports an error on standard error.
    pub fn run() -> ExitCode {
        let arguments = help::grouped(Cli::command()).get_matches();
        let local_node = LocalNode::find(&arguments);
        let arguments = match &local_node {
            Some(node) => node.apply(Cli::command()).get_matches(),
            None => arguments,
        };
        let Cli { command } =
            Cli::from_arg_matches(&arguments).unwrap_or_else(|error| error.exit());
        let is_health_check = matches!(command, Command::Status(_) | Command::Health(_));
        command.run().unwrap_or_else(|error| {
            let code = report(&error, is_health_check);
            if let Some(node) = local_node {
                _ = writeln!(std::io::stderr(), "note: {}", node.note);
            }
            code
        })
    }
}

/// Prints the error without a backtrace, and returns its exit code. A health check exits with 0 or 1 only.
fn report(error: &anyhow::Error, is_health_check: bool) -> ExitCode {
    // If standard error is closed, the exit code still reports the failure.
    _ = writeln!(std::io::stderr(), "error: {error:#}");
    ExitCode::from(if is_health_check { exit::NO } else { exit_code(error) })
}

fn exit_code(error: &anyhow::Error) -> u8 {
    let is_configuration = error.chain().any(|cause| cause.is::<raftcache_node::config::Error>());
    if is_configuration { exit::USAGE } else { exit::code(error) }
}

impl Command {
    fn run(self) -> anyhow::Result<ExitCode> {
        if matches!(self, Command::Serve(_) | Command::Dev(_) | Command::Backup(_)) {
            local_files::make_new_files_private();
        }
        match self {
            Command::Init(args) => init::run(*args),
            Command::Serve(args) => serve::run(*args),
            Command::Dev(args) => dev::run(args),
            Command::Status(args) => status::status(args),
            Command::Health(args) => status::health(args),
            Command::Alarm(command) => alarm::run(command),
            Command::Node(command) => node::run(command),
            Command::Shard(command) => shard::run(command),
            Command::Leader(command) => shard::run_leader(command),
            Command::Replicas(command) => replicas::run(command),
            Command::Rebalance(args) => rebalance::run(args),
            Command::Migrations(args) => shard::run_migrations(args),
            Command::Check(target) => check::run(target),
            Command::Slowlog(args) => slowlog::run(args),
            Command::Top(args) => top::run(args),
            Command::HotKeys(args) => hot_keys::run(args),
            Command::CircuitBreakers(args) => breakers::run(args),
            Command::Doctor(args) => doctor::run(args),
            Command::LogLevel(args) => log_level::run(args),
            Command::Backup(command) => backup::run(command),
            Command::Import(args) => redis_import::run(*args),
            Command::Export(args) => redis_export::run(*args),
            Command::Follow(command) => follow::run(command),
            Command::Controller(command) => controller::run(command),
            Command::Eviction(command) => eviction::run(command),
            Command::Upgrade(command) => upgrade::run(command),
            Command::User(command) => users::run(command),
            Command::Kubernetes(command) => kubernetes::run(command),
            Command::Cert(args) => cert::run(args).map(|()| ExitCode::SUCCESS),
            Command::Get(args) => keys::get(args),
            Command::Set(args) => keys::set(args),
            Command::Del(args) => keys::del(args),
            Command::Incr(args) => keys::incr(args),
            Command::Scan(args) => scan::run(args),
            Command::Watch(args) => watch::run(args),
            Command::Call(args) => call::run(args),
            Command::Lock(command) => lock::run(command),
            Command::Config(command) => Ok(config::run(command)),
            Command::Store(args) => store::run(args),
            Command::Bench(args) => bench::run(args),
            Command::Completions { shell } => manual::completions(shell),
            Command::Man { dir } => manual::pages(&dir),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn an_invalid_configuration_is_a_usage_error() {
        let error = anyhow::Error::from(raftcache_node::config::Error(Vec::new()));
        assert_eq!(exit_code(&error.context("cannot do it")), exit::USAGE);
    }

    #[test]
    fn conditions_of_set_exclude_each_other() {
        let parse = |extra: &[&str]| {
            let args = ["raftcache", "set", "k", "v"].iter().chain(extra);
            Cli::try_parse_from(args).map(|_| ())
        };
        assert!(parse(&["--if-version", "3", "--ttl", "10s"]).is_ok());
        assert!(parse(&["--if-absent", "--if-present"]).is_err());
        assert!(parse(&["--if-absent", "--if-version", "3"]).is_err());
        assert!(parse(&["--ttl", "10 parsecs"]).is_err());
        assert!(parse(&["--file", "f"]).is_err(), "a value and a file are two values");
    }

    #[test]
    fn alarms_are_acknowledged_by_id_or_all_at_once() {
        let parse = |extra: &[&str]| {
            let args = ["raftcache", "alarm", "ack"].iter().chain(extra);
            Cli::try_parse_from(args).map(|_| ())
        };
        assert!(parse(&["1", "2"]).is_ok());
        assert!(parse(&["--all"]).is_ok());
        assert!(parse(&[]).is_err());
        assert!(parse(&["1", "--all"]).is_err());
        assert!(parse(&["one"]).is_err());
    }

    #[test]
    fn addresses_are_a_list_and_by_default_those_of_dev() {
        let addrs = |arguments: &[&str]| {
            let parsed = Cli::try_parse_from(["raftcache", "status"].iter().chain(arguments));
            let Command::Status(target) = parsed.unwrap().command else { panic!("it is status") };
            target::Target::try_from(target).unwrap().addrs
        };
        for list in ["a:1,b:2", "a:1,b:2,", ",a:1,, b:2,\r", "a:1 b:2", "a:1;b:2", "\"a:1,b:2\""] {
            assert_eq!(addrs(&["--addr", list]), ["a:1", "b:2"], "{list}");
        }
        if std::env::var_os("RAFTCACHE_ADDR").is_none() {
            assert_eq!(addrs(&[]).len(), 3);
        }
    }

    #[test]
    fn set_needs_a_value_or_a_file() {
        assert!(Cli::try_parse_from(["raftcache", "set", "k"]).is_err());
        assert!(Cli::try_parse_from(["raftcache", "set", "k", "--file", "f"]).is_ok());
    }
}
