//! Submits an administrative change and polls for its completion. Polling fails over to another node of `--addr` when
//! the current node stops, hangs or falls behind.

use std::time::Duration;

use raftcache_admin_model::{NodeSummary, StatusPage, gather_from};
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::types::RoutingEpoch;
use tokio::time::timeout;
use tonic::{Response, Status};

use crate::connection::target::{Admin, Target, page, refused};
use crate::exit;
use crate::poll::poll_until;

/// Pause between two searches for a node.
const SEARCH_INTERVAL: Duration = Duration::from_millis(200);
/// A node whose routing table is unchanged for this long may be partitioned, so the others are asked for a newer one.
const UNCHANGED_MAX: Duration = Duration::from_secs(5);
/// Timeout of that search for a newer table.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two questions to all nodes about their starts and copies.
const LOADING_INTERVAL: Duration = Duration::from_secs(2);

/// A command's connection to one node at a time.
pub(crate) struct AdminSession<'a> {
    target: &'a Target,
    admin: Admin,
    /// `None` if the first node had no table yet.
    cluster_id: Option<String>,
    /// Highest routing epoch of any reply. An older table may predate the change, which would then look complete.
    epoch: RoutingEpoch,
    /// When `epoch` last grew, or the other nodes were last asked.
    checked: Instant,
    /// The last result of `loading`, and its time.
    loading: (LoadingSummary, Instant),
}

/// The starts and copies under way.
#[derive(Clone, Default)]
pub(crate) struct LoadingSummary {
    /// The end of a line of progress, about the one that has most time left. Empty if none is known.
    pub(crate) text: String,
    /// The sum over all. Only a new maximum is progress, because a copy may start over.
    pub(crate) percents: usize,
}

impl<'a> AdminSession<'a> {
    /// Connects to the first node that replies.
    ///
    /// # Errors
    /// If none does.
    pub(crate) async fn open(target: &'a Target) -> anyhow::Result<Self> {
        let (admin, StatusPage { table, .. }) =
            target.diagnose(target.first_node(&|_| Ok(()))).await?;
        let cluster_id = (table.epoch.0 > 0).then_some(table.cluster_id);
        let loading = (LoadingSummary::default(), now());
        Ok(AdminSession { target, admin, cluster_id, epoch: table.epoch, checked: now(), loading })
    }

    /// Submits a change without retries: a retry could apply it twice.
    ///
    /// # Errors
    /// If the node refuses or does not answer. The error says whether something may have been changed.
    pub(crate) async fn submit<T, F>(&mut self, call: impl FnOnce(Admin) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let answer = call(self.admin.clone()).await;
        let answer = answer.map_err(|status| refused(&status, "changed"))?;
        self.epoch = self.epoch.max(epoch_of(&answer));
        Ok(answer.into_inner())
    }

    /// Sends a read-only request to a node whose routing table is at least as new as those of earlier replies.
    ///
    /// # Errors
    /// If no such node replies within the command's timeout.
    pub(crate) async fn poll<T, F>(&mut self, call: impl Fn(Admin) -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        if self.checked.elapsed() > UNCHANGED_MAX {
            let newer = self.search(RoutingEpoch(self.epoch.0 + 1));
            // Usually no node has a newer table.
            if let Ok(Ok(admin)) = timeout(SEARCH_TIMEOUT, newer).await {
                self.admin = admin;
            }
            self.checked = now();
        }
        let mut failing_since = None;
        loop {
            let problem = match call(self.admin.clone()).await {
                Ok(answer) if epoch_of(&answer) >= self.epoch => {
                    if epoch_of(&answer) > self.epoch {
                        (self.epoch, self.checked) = (epoch_of(&answer), now());
                    }
                    return Ok(answer.into_inner());
                }
                Ok(_) => "the node has an old routing table".to_owned(),
                Err(status) => status.message().to_owned(),
            };
            let since = *failing_since.get_or_insert_with(now);
            self.fail_over(since, problem).await?;
        }
    }

    pub(crate) async fn loading(&mut self) -> LoadingSummary {
        if self.loading.1.elapsed() >= LOADING_INTERVAL {
            self.loading =
                (Box::pin(summarize_loading(self.target)).await.unwrap_or_default(), now());
        }
        self.loading.0.clone()
    }

    /// Switches to any node that has the newest table seen so far.
    async fn fail_over(&mut self, since: Instant, mut problem: String) -> anyhow::Result<()> {
        let found = poll_until(SEARCH_INTERVAL, async |has_paused| {
            if has_paused {
                match self.search(self.epoch).await {
                    Ok(admin) => return Ok(Some(admin)),
                    Err(error) => problem = format!("{error:#}"),
                }
            }
            if since.elapsed() < self.target.timeout {
                return Ok(None);
            }
            let text =
                format!("no node reports progress, but the change remains in effect: {problem}");
            Err(exit::Error::Unavailable(text).into())
        });
        self.admin = found.await?;
        Ok(())
    }

    /// A node of the same cluster whose table has at least this epoch.
    async fn search(&self, epoch: RoutingEpoch) -> anyhow::Result<Admin> {
        let fits = |page: &StatusPage| {
            let is_other = self.cluster_id.as_ref().is_some_and(|id| *id != page.table.cluster_id);
            if page.table.epoch < epoch {
                Err("has an old routing table")
            } else if is_other {
                Err("belongs to another cluster")
            } else {
                Ok(())
            }
        };
        Ok(self.target.first_node(&fits).await?.0)
    }
}

/// Asks all nodes, because only its sender knows a copy.
async fn summarize_loading(target: &Target) -> Option<LoadingSummary> {
    let first = timeout(SEARCH_TIMEOUT, target.page()).await.ok()?.ok()?;
    let ask = |node: NodeSummary| async move {
        timeout(SEARCH_TIMEOUT, page(&node.grpc_addr, target)).await?
    };
    let status = gather_from(first, ask).await;
    // An interrupted copy has no estimate.
    let slowest = status
        .loading()
        .max_by_key(|load| (load.percent < 100, load.seconds_left.unwrap_or(u64::MAX)))?;
    let percents = status.loading().map(|load| usize::from(load.percent)).sum();
    Some(LoadingSummary { text: format!("; {}", slowest.text), percents })
}

/// Epoch of the routing table of the node that answered.
fn epoch_of<T>(answer: &Response<T>) -> RoutingEpoch {
    let epoch = answer.metadata().get("raftcache-epoch");
    RoutingEpoch(epoch.and_then(|epoch| epoch.to_str().ok()?.parse().ok()).unwrap_or(0))
}
