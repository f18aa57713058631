//! Watches the source's masters, shows the lag, and ends the import on request.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use raftcache_base::runtime::clock::{Instant, now};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::master_link::{ReplicationPoint, info_field, listed_replicas};
use super::{LiveImport, Outage, RETRY_PAUSE, SLOTS_MOVE, is_unavailable};
use crate::exit::Error;
use crate::progress::Progress;
use crate::redis_import::PROGRESS_INTERVAL;
use crate::redis_server::address_of;
use crate::redis_server::connection::RedisConnection;
use crate::redis_server::sentinels::{NamedMaster, SentinelGroup};

const MASTERS_INTERVAL: Duration = Duration::from_secs(5);
const GOAL_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The lag in time counts from the oldest sample that was not reached.
const SAMPLES_MAX: usize = 3_600;

/// The master's address, if this is the `INFO replication` of a replica.
pub(super) fn master_of(info: &str) -> Option<String> {
    Some(address_of(info_field(info, "master_host")?, info_field(info, "master_port")?))
}

#[derive(Default)]
struct SampledMaster {
    connection: Option<RedisConnection>,
    /// Where the master stood, and when.
    samples: VecDeque<(Instant, ReplicationPoint)>,
    /// The addresses of its replicas. In a cluster, they know its successor.
    replicas: Vec<String>,
}

pub(super) struct ImportSupervisor<'a> {
    import: &'a LiveImport<'a>,
    masters: Vec<SampledMaster>,
    masters_checked: Instant,
    /// The latest answer of the source's Sentinels.
    named_master: Option<NamedMaster>,
    are_sentinels_silent: bool,
}

impl<'a> ImportSupervisor<'a> {
    pub fn new(import: &'a LiveImport<'a>) -> Self {
        let masters = import.links.iter().map(|_| SampledMaster::default()).collect();
        ImportSupervisor {
            import,
            masters,
            masters_checked: now(),
            named_master: None,
            are_sentinels_silent: false,
        }
    }

    /// Returns once the cluster has every write from before `end`.
    pub async fn run(
        &mut self,
        end: &CancellationToken,
        progress: &mut Progress<'_>,
    ) -> anyhow::Result<()> {
        let mut outage = Outage::default();
        loop {
            // Read before the survey, whose checks must come after the last write.
            let (is_ending, was_at_goal) = (end.is_cancelled(), self.is_at_goal());
            match Box::pin(self.survey(is_ending)).await {
                Ok(())
                    if was_at_goal && self.is_at_goal() && !self.import.libraries_changed.get() =>
                {
                    return Ok(());
                }
                Ok(()) => outage.end(),
                Err(error) if is_unavailable(&error) => {
                    progress.show(0, format!("retrying: {}", outage.tolerate(error)?))?;
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
                Err(error) => return Err(error),
            }
            let (lag_bytes, text) = self.status();
            progress.show(lag_bytes as usize, text)?;
            let news = async {
                end.cancelled().await;
                while is_ending && !self.is_at_goal() {
                    sleep(GOAL_POLL_INTERVAL).await;
                }
            };
            let _has_news = timeout(PROGRESS_INTERVAL, news).await.is_ok();
        }
    }

    fn is_at_goal(&self) -> bool {
        let mut states = self.import.links.iter().map(|link| link.state.lock());
        states.all(|state| state.goal.is_some() && state.reached == state.goal)
    }

    async fn survey(&mut self, is_ending: bool) -> anyhow::Result<()> {
        let import = self.import;
        let is_cluster = !import.followed[0].slots.is_empty();
        let has_lost_one = self.masters.iter().any(|master| master.connection.is_none());
        let is_due = is_ending || has_lost_one || now() - self.masters_checked >= MASTERS_INTERVAL;
        if is_due {
            if is_cluster {
                self.find_masters().await?;
            } else if let Some(sentinels) = &import.source.sentinels {
                self.ask_sentinels(sentinels).await?;
            }
            self.masters_checked = now();
        }
        for (at, link) in import.links.iter().enumerate() {
            let point = self.sample(at).await?;
            link.update(|state| {
                if is_ending && state.goal.as_ref().is_none_or(|goal| goal.history != point.history)
                {
                    state.goal = Some(point.clone());
                }
            });
            let samples = &mut self.masters[at].samples;
            samples.retain(|(_, earlier)| earlier.history == point.history);
            samples.truncate(SAMPLES_MAX);
            samples.push_back((now(), point));
        }
        if import.libraries_changed.take() && import.options.copies_functions {
            import.mirror_libraries().await.inspect_err(|_| import.libraries_changed.set(true))?;
        }
        import.writer.lock().await.check_eviction().await
    }

    async fn sample(&mut self, at: usize) -> anyhow::Result<ReplicationPoint> {
        let address = self.import.links[at].address();
        let mut connection = match self.masters[at].connection.take() {
            Some(connection) => connection,
            None => self.import.source.connect(&address, 0).await?,
        };
        let info = connection.info("replication").await?;
        if let Some(master) = master_of(&info) {
            self.redirect(at, &master)?;
            bail!(Error::Unavailable(format!("{address} has become a replica")));
        }
        self.masters[at].connection = Some(connection);
        let replicas = Vec::from_iter(listed_replicas(&info).filter_map(|replica| replica.address));
        // A replica disconnects just before its promotion.
        if !replicas.is_empty() {
            self.masters[at].replicas = replicas;
        }
        ReplicationPoint::of_info(&info)
    }

    fn redirect(&mut self, at: usize, address: &str) -> anyhow::Result<()> {
        let old =
            std::mem::replace(&mut self.import.links[at].state.lock().address, address.to_owned());
        if old == address {
            return Ok(());
        }
        self.masters[at].connection = None;
        self.import.note(&format!("{address} has replaced the master {old}"))
    }

    /// Without an answer, the import stays with its master: operators stop the Sentinels before a cut-over.
    async fn ask_sentinels(&mut self, sentinels: &SentinelGroup) -> anyhow::Result<()> {
        let answer = Box::pin(sentinels.master()).await;
        let were_silent = std::mem::replace(&mut self.are_sentinels_silent, answer.is_err());
        let named = match answer {
            Ok(named) => named,
            Err(_) if were_silent => return Ok(()),
            Err(error) => {
                return self.import.note(&format!("no Sentinel names a master: {error:#}"));
            }
        };
        // A repeated answer must not undo a failover that the old master has reported first.
        if self.named_master.as_ref().is_none_or(|last| named != *last && named.epoch >= last.epoch)
        {
            self.redirect(0, &named.address)?;
            self.named_master = Some(named);
        }
        Ok(())
    }

    /// Asks the first node that can answer. A set of slots may get another master, but must stay the same set.
    async fn find_masters(&mut self) -> anyhow::Result<()> {
        let (import, mut problem) = (self.import, String::new());
        let mut seed = import.source.clone();
        let replicas = self.masters.iter().flat_map(|master| master.replicas.clone());
        let nodes = Vec::from_iter(import.links.iter().map(|link| link.address()).chain(replicas));
        for address in nodes {
            seed.address = address;
            match seed.masters().await {
                Ok(masters) => {
                    ensure!(masters.len() == import.followed.len(), SLOTS_MOVE);
                    return masters.iter().try_for_each(|(address, slots)| {
                        let at =
                            import.followed.iter().position(|followed| followed.slots == *slots);
                        self.redirect(at.context(SLOTS_MOVE)?, address)
                    });
                }
                Err(error) => problem = format!("{error:#}"),
            }
        }
        bail!(Error::Unavailable(problem))
    }

    /// The lag in bytes, and a line about it.
    fn status(&mut self) -> (u64, String) {
        let (mut bytes, mut seconds, mut stale, mut others) = (0, 0, 0, Vec::new());
        for (link, SampledMaster { samples, .. }) in self.import.links.iter().zip(&mut self.masters)
        {
            let state = link.state.lock();
            if let Some(absence) = state.absence {
                others.push(format!("{}: paused: {}", state.address, absence.reason()));
                continue;
            }
            match (&state.problem, &state.applied) {
                (Some(problem), _) => {
                    others.push(format!("{}: reconnecting: {problem}", state.address))
                }
                (None, None) => {
                    let step = state.copy_step.as_deref().unwrap_or("waiting for a snapshot");
                    others.push(format!("{}: {step}", state.address));
                }
                (None, Some(applied)) => {
                    samples.retain(|(_, point)| !applied.has_reached(point));
                    bytes += samples
                        .back()
                        .map_or(0, |(_, point)| point.offset.saturating_sub(applied.offset));
                    seconds =
                        seconds.max(samples.front().map_or(0, |(at, _)| (now() - *at).as_secs()));
                    stale += state.stale_keys;
                }
            }
        }
        if !others.is_empty() {
            return (bytes, others.join("; "));
        }
        let writes = self.import.counts.borrow().writes_replayed;
        (
            bytes,
            format!(
                "following: lag {seconds} s, {bytes} bytes, {stale} keys to read again; {writes} writes replayed"
            ),
        )
    }
}
