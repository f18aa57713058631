//! Streams and the disk tier. An outgoing stream reads its cold values outside the machine's lock, and an incoming one
//! spills after each chunk. So neither holds more than a chunk beyond the node's budget (INV-8).

use std::io;
use std::sync::Arc;

use raftcache_core::shard::tiered::WeakValue;
use raftcache_core::shard::unfilled::Unfilled;

use crate::apply::state_machine::Restorer;
use crate::tier::replica_tier::ReplicaTier;
use crate::tier::residency::Residency;

/// Completes an output of a replica's machine.
///
/// # Errors
/// A value cannot be read. The replica stops.
pub(crate) async fn fill<T>(tier: &ReplicaTier, output: Unfilled<T>) -> io::Result<T> {
    let stored = match output.cold() {
        [] => Vec::new(),
        cold => tier.load_bulk(cold).await?,
    };
    Ok(output.fill(stored))
}

pub(crate) fn new_restorer<R: Restorer>(residency: Option<&Arc<Residency>>) -> R {
    let mut restorer = R::default();
    if let Some(residency) = residency {
        restorer.set_tier(Arc::clone(residency.usage()));
    }
    restorer
}

/// Keeps restored values in memory while the budget allows, and writes the others to the value log itself. Left to the
/// spiller, they would displace the values of clients and hold up their writes.
///
/// # Errors
/// Memory is full and the tier takes no writes. The kind is `Interrupted`, because the data disk has not failed.
pub(crate) async fn spill(
    residency: Option<&Arc<Residency>>,
    values: Vec<WeakValue>,
) -> io::Result<()> {
    let Some(residency) = residency else { return Ok(()) };
    let mut unplaced = UnplacedValues { residency, values };
    if residency.bytes() > residency.bytes_max() {
        let values = Vec::from_iter(unplaced.values.iter().filter_map(WeakValue::upgrade));
        if values.is_empty() {
            return Ok(());
        }
        let stored = values.iter().map(|value| value.resident().expect("it has no record"));
        let stored = stored.collect();
        // The log reports its failures, and the spiller retries the unwritten values.
        let records = residency.log().append(stored).await.unwrap_or_default();
        unplaced.values = values[records.len()..].iter().map(|value| value.downgrade()).collect();
        for (value, record) in values.iter().zip(records) {
            value.set_record(record);
        }
        residency.demote(values);
    }
    if unplaced.values.is_empty() {
        return Ok(());
    }
    drop(unplaced);
    residency
        .wait_for_spill()
        .await
        .map_err(|error| io::Error::new(io::ErrorKind::Interrupted, error))
}

/// Hands its values to the spiller when it is dropped, so that a cancelled `spill` leaves none in memory for good.
struct UnplacedValues<'a> {
    residency: &'a Residency,
    values: Vec<WeakValue>,
}

impl Drop for UnplacedValues<'_> {
    fn drop(&mut self) {
        self.residency.admit(std::mem::take(&mut self.values));
    }
}
