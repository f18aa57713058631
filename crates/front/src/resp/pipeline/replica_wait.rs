//! `WAIT` and `WAITAOF` (docs/guide/job-queues.md#wait-for-replicas). Counts of *holders* include the leader.

use std::time::Duration;

use bytes::Bytes;
use raftcache_base::runtime::clock::now;
use raftcache_core::redis::parse::parse_i64;
use raftcache_core::redis::row::Row;
use raftcache_core::types::RespValue;
use raftcache_service::replica_counts::ReplicaWait;
use tokio::time::timeout;

use super::Pipeline;
use super::reply_sink::ReplySink;
use crate::heavy_polls;
use crate::resp::clients::BlockedClient;
use crate::resp::session::Nested;

/// For so long, a wait is an ordinary command. Then it blocks, or ends if it must not block.
const BRIEF_WAIT: Duration = Duration::from_millis(100);
/// A longer time-out counts as none, so that its end is a valid `Instant`.
const TIMEOUT_MS_MAX: i64 = 1 << 40;
/// An error, because a caller without a time-out need not check the counts.
const NO_DISK: &str =
    "ERR WAITAOF cannot be used with durability memory; durability wal flushes every write";

struct WaitCommand {
    row: &'static Row,
    counts_disks: bool,
    /// Holders; 0 if the command only asks for their number.
    wanted: usize,
    timeout: Option<Duration>,
}

impl WaitCommand {
    /// `WAIT numreplicas timeout`, or `WAITAOF numlocal numreplicas timeout`.
    fn parse(row: &'static Row, args: &[Bytes]) -> Result<Self, RespValue> {
        let counts_disks = row.name == "waitaof";
        let (local, followers) = match (parse_i64(&args[1])?, parse_i64(&args[2])) {
            (followers, _) if !counts_disks => (0, followers),
            (local @ (0 | 1), Ok(followers @ 0..)) => (local, followers),
            (0 | 1, _) => {
                return Err(RespValue::error("ERR value is out of range, must be positive"));
            }
            _ => {
                return Err(RespValue::error(
                    "ERR value is out of range, value must between 0 and 1",
                ));
            }
        };
        let timeout = match parse_i64(&args[args.len() - 1]) {
            Ok(ms @ 1..=TIMEOUT_MS_MAX) => Some(Duration::from_millis(ms.unsigned_abs())),
            Ok(0..) => None,
            Ok(_) => return Err(RespValue::error("ERR timeout is negative")),
            Err(_) => {
                return Err(RespValue::error("ERR timeout is not an integer or out of range"));
            }
        };
        let wanted = if followers > 0 { followers.saturating_add(1) } else { local };
        Ok(WaitCommand {
            row,
            counts_disks,
            wanted: usize::try_from(wanted).unwrap_or(usize::MAX),
            timeout,
        })
    }

    fn reply(&self, holders: usize) -> RespValue {
        let followers = RespValue::Integer(holders.saturating_sub(1) as i64);
        match self.counts_disks {
            true => RespValue::Array(vec![RespValue::Integer((holders > 0).into()), followers]),
            false => followers,
        }
    }
}

impl<O: ReplySink> Pipeline<'_, O> {
    pub(super) async fn wait_for_replicas(
        &mut self,
        row: &'static Row,
        args: &[Bytes],
    ) -> RespValue {
        let command = match WaitCommand::parse(row, args) {
            Ok(command) => command,
            Err(error) => return error,
        };
        let holders = self.count_holders(&command, args).await;
        holders.map_or_else(|error| error, |holders| command.reply(holders))
    }

    async fn count_holders(
        &mut self,
        command: &WaitCommand,
        args: &[Bytes],
    ) -> Result<usize, RespValue> {
        let resp = self.resp;
        let (service, table) = (&*resp.front.service, resp.front.table());
        let durability = resp.durability();
        let flushes = command.counts_disks && durability != "wal";
        if flushes && command.wanted == 0 {
            return Ok(0);
        }
        if flushes && durability != "wal-async" {
            return Err(RespValue::error(NO_DISK));
        }
        let sizes = || table.shards.values().map(|placement| placement.replicas.len());
        let (fewest, most) = (sizes().min().unwrap_or(1), sizes().max().unwrap_or(1));
        // A majority has each write before its reply (INV-2), which precedes this one.
        let certain = if flushes { 0 } else { fewest / 2 + 1 };
        let needs_count = certain < most && !(1..=certain).contains(&command.wanted);
        let Some(counter) = service.replica_counter().filter(|_| needs_count) else {
            return Ok(certain);
        };
        if let Some(refused) = self.wait_for_earlier().await {
            return Err(refused);
        }
        let mut wait = counter.begin(self.session.written.on_wait().map(<[_]>::to_vec), flushes);
        let began = now();
        let holders = if self.session.nested == Nested::No && (1..=most).contains(&command.wanted) {
            self.block_for_holders(&mut wait, command, args).await
        } else {
            let until = began + command.timeout.unwrap_or(BRIEF_WAIT).min(BRIEF_WAIT);
            Ok(self.sink.write_during(wait.round(most, Some(until))).await)
        };
        self.session.usage.exclude(now() - began);
        self.waited = Duration::ZERO;
        let holders = holders?;
        if holders >= most && (flushes || durability != "wal-async") {
            self.session.written.clear();
        }
        Ok(holders.max(certain))
    }

    async fn block_for_holders(
        &mut self,
        wait: &mut ReplicaWait<'_>,
        command: &WaitCommand,
        args: &[Bytes],
    ) -> Result<usize, RespValue> {
        heavy_polls::leave();
        self.settle_replies();
        // A pause or a kill may come during the wait, and concerns the next command.
        self.session.yields = true;
        let until = command.timeout.map(|timeout| now() + timeout);
        let mut blocked = BlockedClient::new(&self.session.registration.client);
        let mut holders = None;
        let interrupted = loop {
            let mut round = wait.round(command.wanted, until);
            // A client that half-closes after its commands still gets a prompt reply.
            let prompt = match holders {
                None => self.sink.write_during(timeout(BRIEF_WAIT, &mut round)).await.ok(),
                Some(_) => None,
            };
            let counted = match prompt {
                Some(count) => Ok(count),
                None => {
                    blocked.show();
                    self.unless_interrupted(&mut blocked, round).await
                }
            };
            match counted {
                Ok(count) => holders = Some(count),
                Err(reply) => break Some(reply),
            }
            if holders >= Some(command.wanted) || until.is_some_and(|until| until <= now()) {
                break None;
            }
            if let Err(denied) = self.check_rights_again(command.row, args).await {
                break Some(denied);
            }
        };
        // `CLIENT UNBLOCK` without `ERROR` ends the wait as its time-out does.
        match blocked.end().or(interrupted) {
            Some(error @ RespValue::Error(_)) => Err(error),
            _ => Ok(holders.unwrap_or(0)),
        }
    }
}
