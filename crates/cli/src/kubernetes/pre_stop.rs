//! The preStop hook. The node serves until the hook ends, so waiting is the safe answer to every doubt.

use std::time::Duration;

use raftcache_admin_model::Change;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::text::units::time;
use raftcache_core::types::ids::names;

use super::api_server::Pod;
use super::cluster_view::ClusterView;
use super::http_admin::{HttpAdmin, POLL_INTERVAL};
use crate::exit::Error;
use crate::poll::poll_until;

/// How long the hook retries what may never succeed: a refused token, a node that hangs or has not registered.
const RETRY_MAX: Duration = Duration::from_secs(15);
/// A shorter wait gets no event.
const REPORT_AFTER: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

struct StopHook<'a> {
    pod: &'a Pod,
    admin: &'a HttpAdmin,
    /// The last known `spec.replicas`.
    pods: Option<u64>,
    /// The view of the previous round.
    before: Option<ClusterView>,
}

enum StopRound {
    Done,
    Wait(String),
    /// Like `Wait`, but for at most `RETRY_MAX` in a row.
    Retry(String),
}

pub(super) async fn run(pod: &Pod, admin: &HttpAdmin, wait: Duration) -> anyhow::Result<()> {
    let mut hook = StopHook { pod, admin, pods: None, before: None };
    let (began, mut report_at) = (now(), now() + REPORT_AFTER);
    let mut retries_since: Option<Instant> = None;
    poll_until(POLL_INTERVAL, async |_| {
        let why;
        (why, retries_since) = match hook.round().await {
            StopRound::Done => return Ok(Some(())),
            StopRound::Wait(why) => (why, None),
            StopRound::Retry(why) => (why, retries_since.or(Some(now()))),
        };
        let waited = Duration::from_secs(began.elapsed().as_secs());
        if waited >= wait || retries_since.is_some_and(|since| since.elapsed() >= RETRY_MAX) {
            let text = format!("node {} stops after {}: {why}", pod.node, time::print(waited));
            pod.report("Warning", "StopForced", &text).await;
            return Err(Error::Unavailable(text).into());
        }
        if now() >= report_at {
            let text = format!("{why}; the node stops in {} anyway", time::print(wait - waited));
            pod.report("Warning", "StopDelayed", &text).await;
            report_at = now() + REPORT_INTERVAL;
        }
        Ok(None)
    })
    .await
}

/// The size of the StatefulSet, from the API server's answer or else from the last known one.
fn pods_to_act_on(
    node: u64,
    answer: anyhow::Result<u64>,
    known: Option<u64>,
) -> Result<u64, StopRound> {
    match (answer, known) {
        // An uninstall deletes the role and the service account. A drain that has begun goes on without them.
        (Err(error), _)
            if matches!(error.downcast_ref(), Some(Error::Denied(_)))
                && known.is_none_or(|pods| node <= pods) =>
        {
            Err(StopRound::Retry(format!("{error:#}")))
        }
        (Ok(pods), _) | (Err(_), Some(pods)) => Ok(pods),
        (Err(error), None) => Err(StopRound::Wait(format!("{error:#}"))),
    }
}

impl StopHook<'_> {
    async fn round(&mut self) -> StopRound {
        // Read in every round: the operator may take a scale-down back.
        let pods = match pods_to_act_on(self.pod.node, self.pod.desired_pods().await, self.pods) {
            Ok(pods) => *self.pods.insert(pods),
            Err(round) => return round,
        };
        if pods == 0 {
            StopRound::Done
        } else if self.pod.node > pods {
            self.leave(pods).await.unwrap_or_else(|error| StopRound::Wait(format!("{error:#}")))
        } else {
            self.restart().await.unwrap_or_else(|error| StopRound::Retry(format!("{error:#}")))
        }
    }

    async fn leave(&self, pods: u64) -> anyhow::Result<StopRound> {
        let (node, view) = (self.pod.node, self.admin.view().await?);
        if !view.has_node(node) {
            return Ok(StopRound::Retry("the node is not registered".to_owned()));
        }
        let left = self.admin.drain_above(&view, pods).await?;
        if left > 0 {
            return Ok(StopRound::Wait(format!("the nodes above {pods} hold {left} replicas")));
        }
        // INV-2: the view may be old, but the controller refuses to remove a node that holds a replica. A removed node
        // registers again only when it starts.
        self.admin.change(node, Change::Remove).await?;
        self.pod.report("Normal", "Removed", &format!("node {node} is drained and removed")).await;
        Ok(StopRound::Done)
    }

    async fn restart(&mut self) -> anyhow::Result<StopRound> {
        let view = self.admin.view().await?;
        let needing = view.groups_needing(self.pod.node, self.before.as_ref().unwrap_or(&view));
        self.before = Some(view);
        Ok(match needing.is_empty() {
            true => StopRound::Done,
            false => StopRound::Wait(format!("{}: no quorum without this node", names(&needing))),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_token_ends_the_wait_of_a_restart_but_not_a_drain() {
        let after = |error: fn(String) -> Error, known| {
            pods_to_act_on(4, Err(error(String::new()).into()), known)
        };
        assert!(matches!(after(Error::Denied, Some(3)), Ok(3)));
        assert!(matches!(after(Error::Denied, Some(4)), Err(StopRound::Retry(_))));
        assert!(matches!(after(Error::Denied, None), Err(StopRound::Retry(_))));
        assert!(matches!(after(Error::Unavailable, Some(4)), Ok(4)));
        assert!(matches!(after(Error::Unavailable, None), Err(StopRound::Wait(_))));
        assert!(matches!(pods_to_act_on(4, Ok(5), Some(3)), Ok(5)), "the scale-down is taken back");
    }
}
