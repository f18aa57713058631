//! Checks a source and this cluster before the controller records that one follows the other.

use futures_util::future::join_all;
use http::uri::Authority;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_core::cluster::follow_config::{FollowOrder, FollowSecret, StartFollow};
use raftcache_core::feed::Cursor;
use raftcache_core::text::units::size;
use raftcache_core::types::limits::{
    SOURCE_ADDR_BYTES_MAX, SOURCE_ADDRS_MAX, SOURCE_SECRET_BYTES_MAX,
};
use raftcache_core::types::validate::invalid;
use raftcache_core::types::{Consistency, Database, Error, KeyScope, RoutingEpoch, SlotSet};
use tokio::time::timeout_at;

use crate::control::source_dialer::{SourceAccess, SourceDialer};
use crate::execute::Inner;
use crate::follow::link_format::{CHUNK_BYTES_MAX, LinkRequest, SourceIdentity};
use crate::follow::source_connection::SourceConnection;
use crate::request::{Operation, Response};
use crate::routing::local_group::LocalGroup;

/// The arguments of `Admin::start_following`.
#[derive(Clone, Debug)]
pub struct StartFollowing {
    /// The only addresses that the cluster dials.
    pub from: Vec<String>,
    pub access: SourceAccess,
    /// The limit on the replication rate of the whole cluster, after compression.
    pub bytes_per_second: u64,
    pub replace_keys: bool,
    pub accept_data_loss: bool,
}

impl StartFollowing {
    fn check(&self) -> Result<(), Error> {
        let (count, access_bytes) = (self.from.len(), self.access.encode().len());
        if !(1..=SOURCE_ADDRS_MAX).contains(&count) {
            return Err(invalid(
                "from",
                format!("has {count} addresses; 1 to {SOURCE_ADDRS_MAX} are allowed"),
            ));
        }
        // By its number: the text may hold a password.
        if let Some(at) = self.from.iter().position(|addr| !is_address(addr)) {
            let problem = format!(
                "address {} is not HOST:PORT in at most {SOURCE_ADDR_BYTES_MAX} bytes",
                at + 1
            );
            return Err(invalid("from", problem));
        }
        if self.bytes_per_second < CHUNK_BYTES_MAX as u64 {
            return Err(invalid(
                "rate",
                format!("must be at least {} a second", size::print(CHUNK_BYTES_MAX as u64)),
            ));
        }
        if access_bytes > SOURCE_SECRET_BYTES_MAX {
            return Err(invalid(
                "source",
                format!("has {access_bytes} bytes; at most {SOURCE_SECRET_BYTES_MAX} are allowed"),
            ));
        }
        Ok(())
    }

    /// One address must answer, and all that answer must belong to one cluster.
    async fn probe(
        &self,
        dialer: &dyn SourceDialer,
        until: Instant,
    ) -> Result<SourceIdentity, Error> {
        let request = LinkRequest {
            slots: SlotSet::empty(),
            cursor: Cursor::new(0),
            bytes_per_second: 0,
            libraries_after: RoutingEpoch(0),
            has_kept_keys: false,
        };
        let mut probes = Vec::new();
        for addr in &self.from {
            probes.push(timeout_at(
                until,
                SourceConnection::open(dialer, addr, &self.access, &request),
            ));
        }
        let (answers, mut found, mut problems) = (join_all(probes).await, Vec::new(), Vec::new());
        for (addr, answer) in self.from.iter().zip(answers) {
            match answer {
                Ok(Ok((_, source))) => found.push((addr, source)),
                Ok(Err(problem)) => problems.push(format!("{addr}: {problem}")),
                Err(_) => problems.push(format!("{addr}: no answer in time")),
            }
        }
        let Some((addr, source)) =
            found.iter().rev().max_by_key(|(_, source)| source.version_epoch)
        else {
            return Err(invalid("from", format!("cannot follow {}", problems.join("; "))));
        };
        match found.iter().find(|(_, other)| other.cluster_id != source.cluster_id) {
            Some((other, _)) => {
                Err(invalid("from", format!("{other} and {addr} belong to different clusters")))
            }
            None => Ok(source.clone()),
        }
    }
}

fn is_address(addr: &str) -> bool {
    let is_complete =
        |at: Authority| !at.host().is_empty() && at.port_u16().is_some_and(|port| port > 0);
    addr.len() <= SOURCE_ADDR_BYTES_MAX
        && !addr.contains(['@', ','])
        && addr.parse().is_ok_and(is_complete)
}

impl<G: LocalGroup> Inner<G> {
    /// See `Admin::start_following`.
    pub(crate) async fn start_following(
        &self,
        start: StartFollowing,
        deadline: Instant,
    ) -> Result<(), Error> {
        start.check()?;
        let table = self.dispatcher.placed(deadline).await?;
        let halfway = now() + deadline.saturating_duration_since(now()) / 2;
        let SourceIdentity { cluster_id, version_epoch, redis_addr } =
            start.probe(self.control.dialer()?, halfway).await?;
        let resumes =
            table.follow.role.source.as_ref().is_some_and(|of| of.cluster_id == cluster_id);
        let order = StartFollow {
            cluster_id,
            version_epoch,
            may_replace: start.replace_keys,
            was_empty: !start.replace_keys && !resumes && self.has_no_keys(deadline).await?,
            addrs: start.from,
            rate: start.bytes_per_second,
            secret: FollowSecret(start.access.encode()),
            accept_data_loss: start.accept_data_loss,
        };
        let order = match redis_addr {
            Some(addr) => FollowOrder::StartWithRedis(order, addr),
            None => FollowOrder::Start(order),
        };
        self.control.change_follow(order, deadline).await
    }

    async fn has_no_keys(&self, deadline: Instant) -> Result<bool, Error> {
        for database in Database::all() {
            let size = Operation::Size {
                scope: KeyScope { database, slots: None },
                consistency: Consistency::Quorum,
            };
            if !matches!(self.execute_unchanged(size, false, deadline).await?, Response::Size(0)) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
