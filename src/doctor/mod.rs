//! `raftcache doctor`: checks a machine before its node starts, or a running cluster, and says what to do.

mod before_start;
mod reach;
mod running_cluster;

use std::path::PathBuf;
use std::process::ExitCode;

use raftcache_base::diagnostics::finding::{Finding, Severity};
use raftcache_cli::connection::target::{Target, TargetArgs};
use raftcache_cli::{block_on, exit};
use serde::Serialize;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Check this machine for a node with this file, before the node starts
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The same for a node that the RAFTCACHE_* variables configure
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    target: TargetArgs,
}

/// The findings about a machine, a node or the cluster.
#[derive(Serialize)]
struct Examined {
    subject: String,
    findings: Vec<Finding>,
}

pub(crate) fn run(args: Args) -> anyhow::Result<ExitCode> {
    let target = Target::try_from(args.target)?;
    block_on(async {
        let all = if args.local || args.config.is_some() {
            let variable = std::env::var_os("RAFTCACHE_CONFIG").filter(|file| !file.is_empty());
            let file = args.config.or(variable.map(PathBuf::from));
            let findings = before_start::examine(file, target.timeout).await;
            vec![Examined { subject: "this machine".to_owned(), findings }]
        } else {
            running_cluster::examine(&target).await?
        };
        let written = target.show(&all, |all| render(all));
        exit::after_output(written, count(&all, Severity::Error) == 0)
    })
}

fn count(all: &[Examined], severity: Severity) -> usize {
    all.iter().flat_map(|it| &it.findings).filter(|it| it.severity == severity).count()
}

fn render(all: &[Examined]) -> String {
    let mut text = String::new();
    for Examined { subject, findings } in all {
        text += &format!("{subject}\n");
        for Finding { severity, check, message, action } in findings {
            let severity = match severity {
                Severity::Ok => "ok",
                Severity::Warning => "WARNING",
                Severity::Error => "ERROR",
            };
            text += &format!("  {severity:8} {check:13} {message}\n");
            text.extend(action.iter().map(|action| format!("{:25}-> {action}\n", "")));
        }
    }
    let [errors, warnings] = [Severity::Error, Severity::Warning].map(|it| count(all, it));
    text + &format!("errors: {errors}, warnings: {warnings}\n")
}
