//! Refuses a server whose clock is ahead. It would answer `OK` to a key with a short TTL, and drop it as expired.

use anyhow::ensure;

use crate::cluster_clock;
use crate::connection::target::Target;
use crate::exit::Error;
use crate::redis_server::CLOCK_DIFFERENCE_MS_MAX;
use crate::redis_server::masters::RedisMasters;

/// A master that refuses `TIME` passes.
pub(super) async fn check_clocks(
    masters: &RedisMasters<'_>,
    target: &Target,
) -> anyhow::Result<()> {
    cluster_clock::synchronize(target).await?;
    for master in masters.all() {
        let Some(ahead_ms) = masters.connect(master).await?.clock_offset_ms().await? else {
            continue;
        };
        let address = masters.address(master);
        ensure!(
            ahead_ms <= CLOCK_DIFFERENCE_MS_MAX.cast_signed(),
            Error::Usage(format!(
                "--to: the clock of {address} is {ahead_ms} ms ahead of the cluster, at most \
                 {CLOCK_DIFFERENCE_MS_MAX}; keys would expire early, so correct the clock first"
            ))
        );
    }
    Ok(())
}
