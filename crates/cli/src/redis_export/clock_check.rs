//! Refuses a server whose clock is ahead. It would answer `OK` to a key with a short TTL, and drop it as expired.

use anyhow::ensure;
use raftcache_base::runtime::clock::{Clock as _, SystemClock};
use raftcache_client::{CallReply, Client, Options};

use crate::connection::target::Target;
use crate::exit::Error;
use crate::redis_server::CLOCK_DIFFERENCE_MS_MAX;
use crate::redis_server::masters::RedisMasters;

/// A plain call cannot run `TIME`.
const TIME_SCRIPT: &str = "local time = redis.call('TIME') return time[1] * 1000 + time[2] / 1000";

/// A master that refuses `TIME` passes.
pub(super) async fn check_clocks(
    masters: &RedisMasters<'_>,
    target: &Target,
) -> anyhow::Result<()> {
    let (reference, reference_ms) = match Box::pin(cluster_offset_ms(target)).await {
        Some(offset_ms) => ("the cluster", offset_ms),
        None => ("this machine", 0),
    };
    for master in masters.all() {
        let Some(offset_ms) = masters.connect(master).await?.clock_offset_ms().await? else {
            continue;
        };
        let (address, ahead_ms) = (masters.address(master), offset_ms.saturating_sub(reference_ms));
        ensure!(
            ahead_ms <= CLOCK_DIFFERENCE_MS_MAX.cast_signed(),
            Error::Usage(format!(
                "--to: the clock of {address} is {ahead_ms} ms ahead of {reference}, at most \
                 {CLOCK_DIFFERENCE_MS_MAX}; keys would expire early, so correct the clock first"
            ))
        );
    }
    Ok(())
}

/// The cluster's clock minus this machine's; a slow reply raises it. `None` if the cluster runs no script for this user.
async fn cluster_offset_ms(target: &Target) -> Option<i64> {
    let options = Options { deadline: target.timeout, ..Options::new(target.addrs.clone()) };
    let client = Client::connect_with(options, target.security.clone()).await.ok()?;
    let sent_ms = SystemClock.wall_ms();
    match Box::pin(client.call(["EVAL_RO", TIME_SCRIPT, "0"])).await {
        Ok(CallReply::Integer(now_ms)) => Some(now_ms.saturating_sub_unsigned(sent_ms)),
        _ => None,
    }
}
