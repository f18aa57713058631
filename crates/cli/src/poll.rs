//! The loop of every command that waits or retries.

use std::time::Duration;

/// Runs `attempt` until it returns a value or an error, with a pause of `interval` between two runs. `attempt` enforces
/// its own deadline. Its argument is false in the first run, so that a caller can begin with a reply that it holds.
pub(crate) async fn poll_until<T>(
    interval: Duration,
    mut attempt: impl AsyncFnMut(bool) -> anyhow::Result<Option<T>>,
) -> anyhow::Result<T> {
    let mut has_paused = false;
    loop {
        if let Some(result) = attempt(has_paused).await? {
            return Ok(result);
        }
        tokio::time::sleep(interval).await;
        has_paused = true;
    }
}

#[cfg(test)]
mod tests {
    use raftcache_base::runtime::clock::now;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn it_pauses_only_between_attempts_and_stops_at_an_error() {
        let (began, interval, mut runs) = (now(), Duration::from_secs(1), Vec::new());
        let third = poll_until(interval, async |has_paused| {
            runs.push((has_paused, began.elapsed().as_secs()));
            Ok((runs.len() == 3).then_some("done"))
        });
        assert_eq!(third.await.unwrap(), "done");
        assert_eq!(runs, [(false, 0), (true, 1), (true, 2)]);
        let failed = poll_until::<()>(interval, async |_| anyhow::bail!("refused")).await;
        assert_eq!(failed.unwrap_err().to_string(), "refused");
        assert_eq!(began.elapsed().as_secs(), 2);
    }
}
