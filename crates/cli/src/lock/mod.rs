//! `raftcache lock list|break|run`.
//!
//! `list` and `break` are admin calls. `run.rs` holds a lock as any client does, while `job.rs` runs the command's processes.

mod job;
mod run;

use std::ffi::OsString;
use std::io::{Write as _, stderr, stdout};
use std::os::unix::ffi::OsStringExt as _;
use std::process::ExitCode;
use std::time::Duration;

use bytes::Bytes;
use raftcache_admin_model::{
    BREAK_GRACE_MS_DEFAULT, LOCK_ROWS_MAX, LockBreakPage, LockRow, LocksPage,
};
use raftcache_client::pb;
use raftcache_core::text::units::time;

use crate::connection::target::{Target, TargetArgs, json, refused};
use crate::{block_on, exit, render};

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// List the held locks, by database and key.
    ///
    /// The command needs `@admin`, and shows the keys that the user may read. It shows an owner only to a user who may
    /// break the lock.
    List(ListArgs),
    /// Take a lock from its holder. Exit code 1 if nothing was broken.
    ///
    /// The holder's renewals and fenced writes fail at once. The command returns after the grace period, when the next
    /// owner can have the lock. It needs `@admin`, and read and write access to the key.
    Break(BreakArgs),
    /// Run a command while holding a lock.
    ///
    /// The command finds the fencing token in `RAFTCACHE_LOCK_TOKEN`, and the key in `RAFTCACHE_LOCK_KEY`. The lock is
    /// held until the command and its descendants, except daemons, have ended. If it is broken or cannot be renewed, all
    /// get SIGTERM, and SIGKILL within a second.
    ///
    /// The exit code is the command's, or 128 and the number of the signal that ended it. It is 1 if `--wait` has passed,
    /// 2 if the key holds a value, 3 if the lock was lost, and 126 or 127 if the command cannot be started.
    Run(run::Args),
}

#[derive(Debug, clap::Args)]
pub struct ListArgs {
    /// Only keys that begin with this text
    prefix: Option<OsString>,
    /// Only this database
    #[arg(long, value_name = "N")]
    database: Option<u32>,
    /// Stop after this many locks
    #[arg(long, value_name = "N", default_value_t = 1_000,
          value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Continue a list that stopped at its limit
    #[arg(long)]
    cursor: Option<String>,
    #[command(flatten)]
    target: TargetArgs,
}

#[derive(Debug, clap::Args)]
pub struct BreakArgs {
    key: OsString,
    /// Only if the lock is held under this fencing token
    #[arg(long)]
    token: Option<u64>,
    /// The key's database
    #[arg(long, value_name = "N", default_value_t = 0)]
    database: u32,
    /// How long nobody gets the lock, so that its holder can stop first; in milliseconds or as a duration such as 10s
    #[arg(long, value_name = "MS", default_value_t = BREAK_GRACE_MS_DEFAULT,
          value_parser = time::parse_millis)]
    grace_ms: u64,
    #[command(flatten)]
    target: TargetArgs,
}

pub fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::List(args) => {
            let request = pb::LockListRequest {
                prefix: bytes_of(args.prefix.unwrap_or_default()),
                database: args.database,
                cursor: args.cursor.unwrap_or_default(),
                count: 0,
            };
            block_on(list(&args.target.try_into()?, request, args.limit))
        }
        Command::Break(BreakArgs { key, token, database, grace_ms, target }) => {
            let (key, grace_ms) = (bytes_of(key), Some(grace_ms));
            block_on(break_lock(
                &target.try_into()?,
                pb::LockBreakRequest { key, database, token, grace_ms },
            ))
        }
        Command::Run(args) => block_on(run::run(args)),
    }
}

fn bytes_of(argument: OsString) -> Bytes {
    argument.into_vec().into()
}

async fn list(
    target: &Target,
    mut request: pb::LockListRequest,
    limit: u32,
) -> anyhow::Result<ExitCode> {
    let (mut admin, mut all) = (target.admin().await?, LocksPage::default());
    while let left @ 1.. = (limit as usize).saturating_sub(all.locks.len()) {
        request.count = left.min(LOCK_ROWS_MAX) as u32;
        let answer = admin.lock_list(target.request(request.clone())).await;
        let page: LocksPage =
            json(&answer.map_err(|status| refused(&status, "listed"))?.into_inner().json)?;
        all.locks.extend(page.locks);
        all.cursor = page.cursor;
        let Some(cursor) = &all.cursor else { break };
        request.cursor.clone_from(cursor);
    }
    target.show(&all, table)?;
    if let Some(cursor) = all.cursor {
        writeln!(stderr(), "more locks are held; continue with --cursor {cursor}")?;
    }
    Ok(ExitCode::SUCCESS)
}

fn table(page: &LocksPage) -> String {
    if page.locks.is_empty() {
        return "no lock is held\n".to_owned();
    }
    let cells = |lock: &LockRow| {
        let (database, left) =
            (lock.database.to_string(), format!("{:.1}s", lock.ttl_ms as f64 / 1e3));
        vec![lock.key.clone(), database, owner(lock).to_owned(), lock.token.clone(), left]
    };
    render::aligned(
        &["KEY", "DB", "OWNER", "TOKEN", "LEFT"],
        page.locks.iter().map(cells).collect(),
    )
}

fn owner(lock: &LockRow) -> &str {
    lock.owner.as_deref().unwrap_or("(hidden)")
}

async fn break_lock(target: &Target, request: pb::LockBreakRequest) -> anyhow::Result<ExitCode> {
    let grace = Duration::from_millis(request.grace_ms());
    let answer = target.admin().await?.lock_break(target.request(request)).await;
    let page: LockBreakPage =
        json(&answer.map_err(|status| refused(&status, "broken"))?.into_inner().json)?;
    let text = |page: &LockBreakPage| match &page.lock {
        None => "nothing was broken: nobody holds the lock\n".to_owned(),
        Some(lock) => {
            let done = if page.broken { "broke" } else { "nothing was broken: found" };
            format!("{done} the lock of {} with token {}\n", owner(lock), lock.token)
        }
    };
    let written = target.show_to(&page, text, &mut stdout());
    if page.broken {
        tokio::time::sleep(grace).await;
    }
    exit::after_output(written, page.broken)
}
