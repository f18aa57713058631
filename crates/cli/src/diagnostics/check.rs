//! `raftcache check`: every node verifies the memory of its replicas.

use std::io::{Write, stdout};
use std::process::ExitCode;
use std::time::Duration;

use futures_util::future::join_all;
use raftcache_admin_model::CheckPage;
use raftcache_client::pb;

use crate::connection::target::{Target, TargetArgs, connect_admin, json, refused};
use crate::{block_on, exit, render};

const CHECK_TIMEOUT: Duration = Duration::from_secs(600);

pub fn run(target: TargetArgs) -> anyhow::Result<ExitCode> {
    block_on(check(&target.try_into()?, &mut stdout()))
}

/// Runs the check on every node and writes the results. Exit code 1 if a replica is damaged or a node does not reply.
///
/// # Errors
/// If no node answers.
pub async fn check(target: &Target, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let nodes = target.diagnose(target.page()).await?.table.nodes;
    let ask = |addr: String| async move {
        let mut admin = connect_admin(&addr, target, CHECK_TIMEOUT).await?;
        let answer = admin.check(pb::CheckRequest {}).await;
        let answer = answer.map_err(|status| refused(&status, "checked"))?;
        json::<CheckPage>(&answer.into_inner().json)
    };
    let answers = join_all(nodes.iter().map(|node| ask(node.grpc_addr.clone()))).await;
    let (mut pages, mut intact) = (Vec::new(), true);
    for (node, answer) in nodes.iter().zip(answers) {
        match answer {
            Ok(page) => {
                intact &= page.replicas.iter().all(|replica| replica.intact);
                pages.push(page);
            }
            // A missing right is no damage.
            Err(error) if matches!(error.downcast_ref(), Some(exit::Error::Usage(_))) => {
                return Err(error);
            }
            Err(error) => {
                eprintln!("node {}: {error:#}", node.node.0);
                intact = false;
            }
        }
    }
    target.show(&pages, |pages| render::checks(pages), out)?;
    Ok(if intact { ExitCode::SUCCESS } else { ExitCode::from(exit::NO) })
}
