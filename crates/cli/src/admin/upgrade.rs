//! `raftcache upgrade status|finish`: shows and raises the cluster's level.

use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::Duration;

use raftcache_admin_model::{LevelSetting, NewDefault, NodeBuild, StatusPage, UpgradePage};
use raftcache_base::runtime::build_id::build_id;
use raftcache_base::runtime::clock::now;
use raftcache_client::pb;
use raftcache_core::types::Level;

use crate::confirmation::confirm;
use crate::connection::target::{Admin, Target, TargetArgs, json, refused};
use crate::poll::poll_until;
use crate::{block_on, exit, render};

/// How long `finish` waits for the shards to follow the cluster's level.
const SHARDS_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const NO_WAY_BACK: &str = "there is no way back: after finish, older builds do not start on these data \
    directories and cannot join this cluster";
const NOTHING_TO_FINISH: &str = "nothing to finish: no node that answers offers a higher level\n";

#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Show each node's build and highest level, the cluster's level, and what is missing.
    Status(TargetArgs),
    /// Raise the cluster's level after all nodes are upgraded. There is no way back. Safe to interrupt and repeat.
    Finish(FinishArgs),
}

#[derive(Debug, clap::Args)]
pub struct FinishArgs {
    /// Do not ask for confirmation; required without a terminal
    #[arg(long, short)]
    yes: bool,
    /// Keep this setting, instead of taking the new default that `upgrade status` lists. May be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    keep: Vec<LevelSetting>,
    #[command(flatten)]
    target: TargetArgs,
}

/// The text of `--version`.
pub fn long_version() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        let build = build_id().unwrap_or("unknown");
        format!("{} ({}, build {build})", env!("CARGO_PKG_VERSION"), Level::MAX)
    });
    &TEXT
}

pub fn run(command: Command) -> anyhow::Result<ExitCode> {
    match command {
        Command::Status(target) => block_on(run_status(&target.try_into()?)),
        Command::Finish(FinishArgs { yes, keep, target }) => {
            block_on(run_finish(&target.try_into()?, yes, &keep))
        }
    }
}

/// A node with the highest level of all builds, and its page. An older build takes the upgrade for finished.
async fn connect(target: &Target) -> anyhow::Result<(Admin, UpgradePage)> {
    let (admin, page) = connect_at(target, Level::FLOOR).await?;
    match page.nodes.iter().filter_map(|node| node.level_max).max() {
        Some(highest) if highest > page.target_level => connect_at(target, highest).await,
        _ => Ok((admin, page)),
    }
}

async fn connect_at(target: &Target, level: Level) -> anyhow::Result<(Admin, UpgradePage)> {
    let fits = |page: &StatusPage| match page.status.levels.level_max >= level {
        true => Ok(()),
        false => Err("has an older build; give the address of an upgraded node"),
    };
    let (mut admin, _) = target.diagnose(target.first_node(&fits)).await?;
    let answer = admin.upgrade_status(target.request(pb::UpgradeStatusRequest {})).await;
    let answer = answer.map_err(|status| exit::Error::Unavailable(status.message().to_owned()))?;
    Ok((admin, json(&answer.into_inner().json)?))
}

async fn run_status(target: &Target) -> anyhow::Result<ExitCode> {
    target.show(&connect(target).await?.1, text)?;
    Ok(ExitCode::SUCCESS)
}

async fn run_finish(target: &Target, yes: bool, keep: &[LevelSetting]) -> anyhow::Result<ExitCode> {
    let (mut admin, before) = connect(target).await?;
    if before.finished {
        target.show(&before, |page| text(page) + NOTHING_TO_FINISH)?;
        return Ok(ExitCode::SUCCESS);
    }
    let changes = before.new_defaults.iter();
    let changes = changes.filter(|of| of.stays_because.is_none() && !keep.contains(&of.setting));
    let changes = changes.map(|of| format!("; {} changes to {}", of.setting, of.to));
    confirm(yes, &(NO_WAY_BACK.to_owned() + &String::from_iter(changes)), "Finish the upgrade?")?;
    if !yes {
        // The node may have closed the connection during the question.
        admin = connect(target).await?.0;
    }
    let until = now() + SHARDS_TIMEOUT;
    let request = pb::UpgradeFinishRequest { keep: keep.iter().map(ToString::to_string).collect() };
    // Only the call that raises the level lists them.
    let mut new_defaults = Vec::new();
    poll_until(POLL_INTERVAL, async |_| {
        let answer = admin.upgrade_finish(target.request(request.clone())).await;
        let answer = answer.map_err(|status| refused(&status, "finished"))?;
        let mut page: UpgradePage = json(&answer.into_inner().json)?;
        new_defaults.append(&mut page.new_defaults);
        page.new_defaults.clone_from(&new_defaults);
        if page.finished {
            target.show(&page, text)?;
            return Ok(Some(ExitCode::SUCCESS));
        }
        if now() >= until {
            let (level, missing) = (page.level, page.missing.join("; "));
            let problem = format!(
                "the cluster is at {level}, but {missing}. The rest follows without another finish"
            );
            return Err(exit::Error::Unavailable(problem).into());
        }
        Ok(None)
    })
    .await
}

fn text(page: &UpgradePage) -> String {
    let number = |level: Option<Level>| level.map_or("?".to_owned(), |level| level.0.to_string());
    let row = |node: &NodeBuild| {
        let version = node.version.clone().unwrap_or_else(|| "?".to_owned());
        let note = node.error.clone().unwrap_or_default();
        vec![
            node.node.0.to_string(),
            version,
            number(node.level_max),
            number(node.directory_level),
            node.build.clone().unwrap_or_else(|| "?".to_owned()),
            note,
        ]
    };
    let head = ["NODE", "VERSION", "HIGHEST LEVEL", "DIRECTORY LEVEL", "BUILD", "NOTE"];
    let mut text = render::aligned(&head, page.nodes.iter().map(row).collect());
    text.push('\n');
    for NewDefault { setting, from, to, stays_because } in &page.new_defaults {
        text += &match stays_because {
            Some(why) => format!("{setting} stays {from}, although the default is {to}: {why}\n"),
            None if page.level < page.target_level => {
                format!(
                    "finish changes {setting} from {from} to {to}, unless you pass --keep {setting}\n"
                )
            }
            None => format!("changed {setting} from {from} to {to}\n"),
        };
    }
    text += &format!("the cluster is at {}\n", page.level);
    for missing in &page.missing {
        text += &format!("missing for {}: {missing}\n", page.target_level);
    }
    if !page.finished && page.missing.is_empty() {
        text += &format!("ready for {}: run raftcache upgrade finish\n", page.target_level);
    }
    text
}
