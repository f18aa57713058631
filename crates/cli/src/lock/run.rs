//! `raftcache lock run`: waits for a lock, and renews it while a command runs.
//!
//! A lock lasts its TTL from a moment after its renewal was sent. So the command is killed before the TTL has passed since the
//! last successful renewal was sent. A break is noticed by the next renewal, within the break's grace period.

use std::ffi::OsString;
use std::io::{ErrorKind, Write as _, stderr};
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use raftcache_admin_model::BREAK_GRACE_MS_DEFAULT;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_client::{self as client, Client, Locked};
use raftcache_core::text::units::time;
use raftcache_core::types::limits::{LOCK_OWNER_BYTES_MAX, LOCK_TTL_MS_MAX};
use tokio::time::{sleep, timeout_at};

use super::bytes_of;
use super::job::Job;
use crate::connection::target::TargetArgs;
use crate::data::keys::connect;
use crate::exit::{self, Error};

/// Short, because a renewal is also how the holder learns of a break.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
/// The longest time from SIGTERM to SIGKILL.
const STOP_TIME_MAX: Duration = Duration::from_secs(1);
const TTL_MIN: Duration = Duration::from_secs(1);
/// Without `--wait`, the wait is repeated after this time.
const WAIT_MAX: Duration = Duration::from_secs(12 * 3_600);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The exit codes of a shell.
const CANNOT_EXECUTE: u8 = 126;
const NOT_FOUND: u8 = 127;

const _: () = assert!(
    2 * RENEWAL_INTERVAL.as_millis() + STOP_TIME_MAX.as_millis() < BREAK_GRACE_MS_DEFAULT as u128
);

#[derive(Debug, clap::Args)]
pub struct Args {
    key: OsString,
    /// The program and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
    /// Give up after this time, for example 30s; 0 tries once. By default there is no limit
    #[arg(long, value_name = "DURATION", value_parser = time::parse_or_seconds)]
    wait: Option<Duration>,
    /// The exit code if --wait has passed
    #[arg(long, value_name = "CODE", default_value_t = exit::NO)]
    conflict_exit_code: u8,
    /// How long the lock outlives this process. The command survives an outage of seven tenths of it
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_ttl)]
    ttl: Duration,
    #[command(flatten)]
    target: TargetArgs,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let (ttl, max) = (time::parse_or_seconds(text)?, Duration::from_millis(LOCK_TTL_MS_MAX));
    match (TTL_MIN..=max).contains(&ttl) {
        true => Ok(ttl),
        false => Err(format!("must be {} to {}", time::print(TTL_MIN), time::print(max))),
    }
}

/// One owner's claim to a lock.
struct Contender {
    client: Client,
    key: Bytes,
    owner: String,
    ttl: Duration,
}

/// A held lock.
#[derive(Clone, Copy)]
struct Grant {
    token: u64,
    /// When the last successful renewal was sent.
    renewed: Instant,
}

/// Why the command must stop.
struct Loss {
    cause: String,
    kill_at: Instant,
}

pub(super) async fn run(args: Args) -> anyhow::Result<ExitCode> {
    let (program, arguments) = args.command.split_first().context("the command is missing")?;
    let mut command = Command::new(program);
    command.args(arguments).env("RAFTCACHE_LOCK_KEY", &args.key);
    let client = connect(&args.target.try_into()?).await?;
    let contender = Contender { client, key: bytes_of(args.key), owner: owner(), ttl: args.ttl };
    let Some(grant) = Box::pin(contender.acquire(args.wait)).await? else {
        report("another owner holds the lock; the command was not run");
        return Ok(args.conflict_exit_code.into());
    };
    command.env("RAFTCACHE_LOCK_TOKEN", grant.token.to_string());
    let code = match Job::start(command) {
        Ok(job) => Box::pin(contender.supervise(job, grant)).await?,
        Err(error) => {
            report(&format!("error: cannot run {program:?}: {error}"));
            if error.kind() == ErrorKind::NotFound { NOT_FOUND } else { CANNOT_EXECUTE }
        }
    };
    match contender.client.unlock(&contender.key, &contender.owner, grant.token).await {
        Ok(done) if done.unlocked => {}
        Ok(_) => report("warning: the lock was lost as the command ended"),
        Err(error) => {
            report(&format!("warning: cannot release the lock, so it will expire: {error}"))
        }
    }
    Ok(code.into())
}

/// A closed standard error must neither leave the lock held nor change the exit code.
fn report(text: &str) {
    _ = writeln!(stderr(), "{text}");
}

/// `HOST:PID:RANDOM`. The first two tell an operator who holds the lock.
fn owner() -> String {
    let host = sysinfo::System::host_name().unwrap_or_default();
    let rest = format!(":{}:{:016x}", std::process::id(), rand::random::<u64>());
    format!("{}{rest}", &host[..host.floor_char_boundary(LOCK_OWNER_BYTES_MAX - rest.len())])
}

fn is_temporary(error: &client::Error) -> bool {
    exit::of_reason(&error.reason) == exit::UNAVAILABLE
}

impl Contender {
    /// `None` if another owner holds the lock throughout `wait`. An outage of the cluster is part of the wait.
    async fn acquire(&self, wait: Option<Duration>) -> anyhow::Result<Option<Grant>> {
        let (began, mut has_warned) = (now(), false);
        let left =
            || wait.map_or(WAIT_MAX, |wait| wait.saturating_sub(began.elapsed()).min(WAIT_MAX));
        loop {
            match self.try_acquire(left()).await {
                Ok(None) if !left().is_zero() => {}
                Err(error) if is_temporary(&error) && !left().is_zero() => {
                    if !std::mem::replace(&mut has_warned, true) {
                        report(&format!(
                            "warning: still waiting for the lock after an error: {error}"
                        ));
                    }
                    sleep(RETRY_PAUSE).await;
                }
                // Its usual exit code would say that the lock is held.
                Err(error) if error.reason == "wrong_kind" => {
                    let text = "the key holds a value, not a lock; the command was not run";
                    return Err(Error::Usage(text.to_owned()).into());
                }
                result => return Ok(result?),
            }
        }
    }

    async fn try_acquire(&self, wait: Duration) -> Result<Option<Grant>, client::Error> {
        let Contender { client, key, owner, ttl } = self;
        let mut renewed = now();
        // First without a wait, which a cluster at level 5 refuses even for a free lock.
        let mut locked = client.lock(key, owner, *ttl).await?;
        if locked.token().is_none() && !wait.is_zero() {
            locked = client.lock_waiting(key, owner, *ttl, wait).await?;
        }
        // The lock was granted at some moment of the wait, so its expiry is known only after a renewal.
        while let Some(token) = locked.token() {
            if renewed.elapsed() < *ttl / 4 {
                return Ok(Some(Grant { token, renewed }));
            }
            renewed = now();
            locked = client.renew(key, owner, token, *ttl).await?;
        }
        Ok(None)
    }

    /// Returns the command's exit code, or stops the command if the lock is lost.
    async fn supervise(&self, mut job: Job, grant: Grant) -> anyhow::Result<u8> {
        let Loss { cause, kill_at } = tokio::select! {
            biased;
            code = job.finished() => return code,
            loss = self.keep(grant) => loss,
        };
        let text = match job.stop(kill_at).await {
            Ok(()) => format!("{cause}; the command was stopped"),
            Err(error) => format!("{cause}; THE COMMAND MAY STILL RUN: {error:#}"),
        };
        Err(Error::Unavailable(text).into())
    }

    /// Renews the lock until it is lost, or could expire soon.
    async fn keep(&self, Grant { token, mut renewed }: Grant) -> Loss {
        let stop_time = STOP_TIME_MAX.min(self.ttl / 5);
        let mut problem = "no node has answered".to_owned();
        loop {
            // A tenth is left for the drift of clocks, and for the kill itself.
            let kill_at = renewed + self.ttl - self.ttl / 10;
            let renewal = async {
                sleep(RENEWAL_INTERVAL.min(self.ttl / 10)).await;
                (now(), self.client.renew(&self.key, &self.owner, token, self.ttl).await)
            };
            let cause = match timeout_at(kill_at - stop_time, renewal).await {
                Ok((sent, Ok(Locked::Held { .. }))) => {
                    renewed = sent;
                    continue;
                }
                Ok((_, Err(error))) if is_temporary(&error) => {
                    problem = error.to_string();
                    continue;
                }
                Ok((_, Ok(_))) => "the lock was broken, or has expired".to_owned(),
                Ok((_, Err(error))) => format!("cannot renew the lock: {error}"),
                Err(_) => format!("cannot renew the lock in time: {problem}"),
            };
            return Loss { cause, kill_at: kill_at.min(now() + stop_time) };
        }
    }
}
