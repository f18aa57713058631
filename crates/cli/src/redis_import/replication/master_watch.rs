//! Asks a master what it expects of its replicas, and says when the import must not be one of them (ADR 0028).

use std::time::Duration;

use anyhow::Context as _;
use tokio::time::{sleep, timeout};

use super::is_unavailable;
use super::master_link::{Absence, MasterLink, ReplicationPoint, info_field, listed_replicas};
use crate::redis_import::parse_number;
use crate::redis_server::connection::{RedisConnection, UNEXPECTED, bulks, command};
use crate::redis_server::url::RedisServer;

pub(super) const WATCH_INTERVAL: Duration = Duration::from_millis(200);
/// Acknowledgements wait for a report, so this stays far below a master's `repl-timeout`.
const REPORT_TIME_MAX: Duration = Duration::from_secs(5);

pub(super) struct MasterReport {
    pub offset: u64,
    /// Every replica that is online and can be promoted has acknowledged this offset.
    pub replicated_offset: u64,
    pub absence: Option<Absence>,
}

pub(super) struct MasterWatch<'a> {
    source: &'a RedisServer,
    link: &'a MasterLink,
    /// With the address that it leads to.
    connection: Option<(String, RedisConnection)>,
    /// The first `min-replicas-to-write` that was in force.
    first_minimum: Option<u64>,
    /// Each refused command adds to the source's `ACL LOG`.
    is_config_refused: bool,
}

/// The replicas that count for `min-replicas-to-write`, without imports. `None` if that setting is off.
fn good_replicas(info: &str) -> Option<u64> {
    let counted: u64 = info_field(info, "min_slaves_good_slaves")?.parse().ok()?;
    let imports = listed_replicas(info)
        .filter(|replica| replica.address.is_none() && replica.is_online && replica.lag_s <= 1);
    Some(counted.saturating_sub(imports.count() as u64))
}

fn replicated_offset(info: &str) -> u64 {
    let real =
        listed_replicas(info).filter(|replica| replica.address.is_some() && replica.is_online);
    real.map(|replica| replica.offset).min().unwrap_or(u64::MAX)
}

impl<'a> MasterWatch<'a> {
    pub fn new(source: &'a RedisServer, link: &'a MasterLink) -> Self {
        MasterWatch {
            source,
            link,
            connection: None,
            first_minimum: None,
            is_config_refused: false,
        }
    }

    /// `None` if the master does not answer. The replication link reports that outage.
    pub async fn report(&mut self) -> anyhow::Result<Option<MasterReport>> {
        match timeout(REPORT_TIME_MAX, Box::pin(self.ask())).await {
            Ok(Ok(report)) => Ok(Some(report)),
            Ok(Err(error)) if !is_unavailable(&error) => Err(error),
            Ok(Err(_)) | Err(_) => Ok(None),
        }
    }

    /// Returns once the import may connect as a replica.
    pub async fn await_welcome(&mut self) -> anyhow::Result<()> {
        loop {
            let absence = self.report().await?.and_then(|report| report.absence);
            self.link.state.lock().absence = absence;
            if absence.is_none() {
                return Ok(());
            }
            sleep(WATCH_INTERVAL).await;
        }
    }

    /// Returns once the master shuts down.
    pub async fn await_shutdown(&mut self) -> anyhow::Result<()> {
        loop {
            sleep(WATCH_INTERVAL).await;
            if self.report().await?.and_then(|report| report.absence) == Some(Absence::Shutdown) {
                return Ok(());
            }
        }
    }

    async fn ask(&mut self) -> anyhow::Result<MasterReport> {
        let address = self.link.address();
        let mut master = match self.connection.take() {
            Some((connected, master)) if connected == address => master,
            _ => self.source.connect(&address, 0).await?,
        };
        let server = master.info("server").await?;
        let info = master.info("replication").await?;
        let lacks_replicas = match good_replicas(&info) {
            Some(good) => good < self.replicas_needed(&mut master).await?,
            None => false,
        };
        self.connection = Some((address, master));
        let absence = if info_field(&server, "shutdown_in_milliseconds").is_some() {
            Some(Absence::Shutdown)
        } else {
            // At the end the writers have stopped, and the import may fetch what it lacks.
            let must_finish = self.link.state.lock().lacks_goal();
            (lacks_replicas && !must_finish).then_some(Absence::TooFewReplicas)
        };
        let offset = ReplicationPoint::of_info(&info)?.offset;
        Ok(MasterReport { offset, replicated_offset: replicated_offset(&info), absence })
    }

    /// The master's `min-replicas-to-write`, which is in force. It is at least 1 if the master does not tell it.
    async fn replicas_needed(&mut self, master: &mut RedisConnection) -> anyhow::Result<u64> {
        if self.is_config_refused {
            return Ok(1);
        }
        let replies =
            master.pipeline(&[command!["CONFIG", "GET", "min-replicas-to-write"]]).await?;
        let Some(value) = bulks(&replies[0]).ok().and_then(|mut pair| pair.pop()) else {
            self.is_config_refused = true;
            return Ok(1);
        };
        let minimum: u64 = parse_number(&value).context(UNEXPECTED)?;
        // An operator who raises it by one counts on the import. Leaving would stop the source's writes.
        let first = *self.first_minimum.get_or_insert(minimum);
        Ok(if minimum == first + 1 { first } else { minimum })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_replicas_that_can_be_promoted_count() {
        let info = "role:master\r\nmin_slaves_good_slaves:3\r\n\
            slave0:ip=10.0.0.1,port=0,state=online,offset=0,lag=1\r\n\
            slave1:ip=10.0.0.2,port=0,state=online,offset=0,lag=500\r\n\
            slave2:ip=10.0.0.3,port=6379,state=online,offset=70,lag=0,type=replica\r\n\
            slave3:ip=::1,port=6379,state=online,offset=50,lag=4\r\n\
            slave4:ip=10.0.0.5,port=6379,state=wait_bgsave,offset=0,lag=0\r\n\
            slave_priority:100\r\n";
        assert_eq!((good_replicas(info), replicated_offset(info)), (Some(2), 50));
        let addresses = Vec::from_iter(listed_replicas(info).filter_map(|replica| replica.address));
        assert_eq!(addresses, ["10.0.0.3:6379", "[::1]:6379", "10.0.0.5:6379"]);
        assert_eq!((good_replicas(""), replicated_offset("")), (None, u64::MAX));
    }
}
