//! `raftcache follow start|status|stop|promote`: makes a cluster a read-only copy of another one.

use std::fs::File;
use std::io::Read as _;
use std::path::PathBuf;
use std::process::ExitCode;

use raftcache_admin_model::user_input::{address_list, parse_address};
use raftcache_admin_model::{FeederStatus, FollowPage, RATE_DEFAULT};
use raftcache_client::Security;
use raftcache_client::pb;
use raftcache_core::cluster::follow_config::FollowPhase;
use raftcache_core::text::units::size;
use raftcache_core::types::limits::SOURCE_SECRET_BYTES_MAX;
use tonic::{Response, Status};

use crate::confirmation::confirm;
use crate::connection::security_args::{strip_tls_schemes, warn_of_password};
use crate::connection::target::{Target, TargetArgs, json, refused};
use crate::exit::Error;
use crate::{block_on, render};

const HEADING: &str = "TLS and authentication at the source";

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Refuse writes and copy the source in the background. Repeat it with all flags to resume, or to change one.
    Start(Box<FollowArgs>),
    /// Show the state and the lag of each shard.
    Status(TargetArgs),
    /// Stop copying. The cluster keeps its keys, and still refuses writes.
    Stop(TargetArgs),
    /// Stop copying and take writes. Writes that have not arrived are lost. Safe to interrupt and repeat.
    Promote {
        /// Do not ask for confirmation; required without a terminal
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        target: TargetArgs,
    },
}

#[derive(Debug, clap::Args)]
pub struct FollowArgs {
    /// gRPC addresses of the source, as the follower's nodes reach them. They dial no others
    #[arg(long, required = true, value_name = "HOST:PORT,...", value_delimiter = ',', value_parser = parse_address)]
    from: Vec<String>,
    /// Most compressed bytes a second, for the whole cluster
    #[arg(long, value_name = "SIZE", default_value = RATE_DEFAULT)]
    rate: String,
    /// Delete the keys of this cluster and replace its libraries of functions, unless they are a copy of this source
    #[arg(long)]
    replace_keys: bool,
    /// Copy halted slots again. This deletes the keys that the source has lost
    #[arg(long)]
    accept_data_loss: bool,
    /// Use TLS. The next four flags and an https:// address imply it
    #[arg(long, help_heading = HEADING)]
    source_tls: bool,
    /// CA that verifies the source; the default is the system's CAs of each node
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    source_cacert: Option<PathBuf>,
    /// Client certificate; without a password, its common name is the user
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    source_cert: Option<PathBuf>,
    /// Its private key, unless the certificate's file holds it
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    source_key: Option<PathBuf>,
    /// Name in the source's certificates, if it is not their host
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    source_tls_server_name: Option<String>,
    /// A user of the source with the preset follower
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    source_user: Option<String>,
    /// Read that user's password from a file
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    source_password_file: Option<PathBuf>,
    #[command(flatten)]
    target: TargetArgs,
}

pub fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Start(args) => block_on(start(*args)),
        Command::Status(target) => block_on(status(&target.try_into()?)),
        Command::Stop(target) => block_on(stop(&target.try_into()?)),
        Command::Promote { yes, target } => block_on(promote(&target.try_into()?, yes)),
    }
}

async fn start(mut args: FollowArgs) -> anyhow::Result<ExitCode> {
    if args.from.iter().any(|addr| addr.contains('@')) {
        let problem =
            "--from must not hold credentials; use --source-user and --source-password-file";
        return Err(Error::Usage(problem.to_owned()).into());
    }
    args.from = address_list(args.from);
    let order = pb::FollowStartRequest {
        tls: strip_tls_schemes(&mut args.from)? || args.source_tls,
        from: args.from,
        rate: Some(args.rate),
        replace_keys: args.replace_keys,
        accept_data_loss: args.accept_data_loss,
        cacert: args.source_cacert.map(read_pem).transpose()?,
        cert: args.source_cert.map(read_pem).transpose()?,
        key: args.source_key.map(read_pem).transpose()?,
        tls_server_name: args.source_tls_server_name,
        user: args.source_user,
        password: args.source_password_file.map(read_password).transpose()?,
    };
    let target = Target::try_from(args.target)?;
    let answer = target.member().await?.0.follow_start(target.request(order)).await;
    show(&target, &page(answer, "started")?)
}

async fn status(target: &Target) -> anyhow::Result<ExitCode> {
    show(target, &fetch(target).await?)
}

async fn stop(target: &Target) -> anyhow::Result<ExitCode> {
    let answer =
        target.member().await?.0.follow_stop(target.request(pb::FollowStopRequest {})).await;
    show(target, &page(answer, "stopped")?)
}

async fn promote(target: &Target, yes: bool) -> anyhow::Result<ExitCode> {
    let mut before = fetch(target).await?;
    confirm(yes, &promotion_warning(&before), "Promote this cluster?")?;
    if !yes {
        // The copy continued during the question.
        before = fetch(target).await?;
    }
    let answer =
        target.member().await?.0.follow_promote(target.request(pb::FollowPromoteRequest {})).await;
    let shown = show(target, &page(answer, "promoted")?);
    check_promoted_copy(&before).and(shown)
}

/// Scripts read no warnings, so an incomplete copy gives exit code 1.
fn check_promoted_copy(before: &FollowPage) -> anyhow::Result<()> {
    let Some(why) = before.incomplete_copy() else { return Ok(()) };
    anyhow::bail!("the cluster is promoted, but may lack keys: {why}; keep the source's data")
}

fn promotion_warning(page: &FollowPage) -> String {
    let state = match page.incomplete_copy() {
        _ if page.from.is_empty() => String::new(),
        None => format!(" (lag: {})", lag(page.lag_ms)),
        Some(why) => format!(" ({})", why.to_uppercase()),
    };
    format!(
        "a promotion loses the writes that have not arrived{state}, and does not stop the source"
    )
}

fn read_pem(path: PathBuf) -> Result<String, Error> {
    // The error for a missing file would print the key.
    if path.to_string_lossy().contains("-----BEGIN") {
        return Err(Error::Usage("expected the path of a file, but got PEM".to_owned()));
    }
    let (mut pem, max) = (Vec::new(), SOURCE_SECRET_BYTES_MAX);
    let problem =
        match File::open(&path).and_then(|file| file.take(max as u64 + 1).read_to_end(&mut pem)) {
            Ok(bytes) if bytes <= max => return Ok(String::from_utf8_lossy(&pem).into_owned()),
            Ok(_) => format!("has more than {max} bytes"),
            Err(error) => error.to_string(),
        };
    Err(Error::Usage(format!("{}: {problem}", path.display())))
}

/// By the rules of `--password-file`.
fn read_password(path: PathBuf) -> Result<String, Error> {
    let security = Security::builder()
        .password_file(path)
        .build()
        .map_err(|error| Error::Usage(error.message))?;
    warn_of_password("--source-password-file", &security);
    let password = security.credentials().and_then(|(_, password)| str::from_utf8(password).ok());
    password
        .map(str::to_owned)
        .ok_or_else(|| Error::Usage("--source-password-file is not UTF-8".to_owned()))
}

async fn fetch(target: &Target) -> anyhow::Result<FollowPage> {
    let answer =
        target.member().await?.0.follow_status(target.request(pb::FollowStatusRequest {})).await;
    let answer = answer.map_err(|status| Error::Unavailable(status.message().to_owned()))?;
    json(&answer.into_inner().json)
}

fn page(
    answer: Result<Response<pb::FollowResponse>, Status>,
    done: &str,
) -> anyhow::Result<FollowPage> {
    json(&answer.map_err(|status| refused(&status, done))?.into_inner().json)
}

fn show(target: &Target, page: &FollowPage) -> anyhow::Result<ExitCode> {
    target.show(page, text).map(|()| ExitCode::SUCCESS)
}

fn lag(lag_ms: Option<u64>) -> String {
    lag_ms.map_or("unknown".to_owned(), |ms| format!("{:.2}s", ms as f64 / 1e3))
}

fn text(page: &FollowPage) -> String {
    if page.state == FollowPhase::None.name() {
        return "the cluster follows no source, and takes writes\n".to_owned();
    }
    let row = |shard: &FeederStatus| {
        let counts = [(shard.halted_slots, "halted"), (shard.copying_slots, "to copy")];
        let counts = counts
            .iter()
            .filter(|(slots, _)| *slots > 0)
            .map(|(slots, what)| format!("{slots} slots {what}"));
        let note = Vec::from_iter(counts.chain(shard.problem.clone())).join("; ");
        let leader = shard.node.map_or("-".to_owned(), |node| node.0.to_string());
        vec![
            shard.shard.0.to_string(),
            leader,
            shard.state.name().to_owned(),
            lag(shard.lag_ms),
            note,
        ]
    };
    let rate = format!("{}/s", size::print_rounded(page.bytes_per_second_max));
    let cluster = vec![page.state.clone(), lag(page.lag_ms), rate, page.from.join(",")];
    let cluster = render::aligned(&["STATE", "LAG", "RATE LIMIT", "SOURCE"], vec![cluster]);
    let shards = render::aligned(
        &["SHARD", "LEADER", "STATE", "LAG", "NOTE"],
        page.shards.iter().map(row).collect(),
    );
    format!("{cluster}\n{shards}")
}

#[cfg(test)]
mod tests {
    use raftcache_admin_model::FeederState;
    use raftcache_core::types::ShardId;

    use super::*;

    #[test]
    fn promoting_an_incomplete_or_unknown_copy_warns_and_fails() {
        for (state, copying_slots, problem) in [
            (FeederState::Connecting, 0, None),
            (FeederState::Connecting, 7, Some("7 slots is incomplete")),
            (FeederState::Unknown, 0, Some("shard 2 is unknown")),
        ] {
            let shard = FeederStatus {
                shard: ShardId(2),
                node: None,
                state,
                lag_ms: None,
                copying_slots,
                halted_slots: 0,
                problem: None,
            };
            let before = FollowPage {
                state: "following".to_owned(),
                from: vec!["east:8080".to_owned()],
                bytes_per_second_max: 1,
                lag_ms: None,
                shards: vec![shard],
            };
            let checked = check_promoted_copy(&before);
            assert_eq!(checked.is_ok(), problem.is_none());
            if let Some(problem) = problem {
                assert!(checked.unwrap_err().to_string().contains(problem));
                assert!(promotion_warning(&before).contains(&problem.to_uppercase()));
            }
        }
    }
}
