//! Reads the outcome of an order from a gRPC status, or from the answer to a batch of keys.

use raftcache_base::metrics::event_log::OrderOutcome;
use raftcache_client::pb;
use raftcache_core::types::Outcome;
use raftcache_service::Imported;
use tonic::Status;

use crate::admin::order_event::OrderFailure;

impl OrderFailure for Status {
    fn explain(&self) -> (OrderOutcome, String) {
        let outcome = match self.metadata().get("raftcache-outcome") {
            Some(name) if name == Outcome::Rejected.name() => OrderOutcome::Rejected,
            _ => OrderOutcome::Unknown,
        };
        (outcome, self.message().to_owned())
    }
}

/// Gives only the reason's name. Its message may quote a key, which not every admin may read.
fn incomplete(keys: u64, reason: &str) -> (OrderOutcome, String) {
    let reason = reason.replace('_', " ");
    (OrderOutcome::Incomplete, format!("{keys} of its keys failed or may have failed: {reason}"))
}

pub(super) fn of_restore(imported: &Imported) -> Option<(OrderOutcome, String)> {
    let error = imported.refusal.as_ref().or(imported.unfinished_because.as_ref())?;
    Some(incomplete(imported.refused + imported.unfinished.len() as u64, error.reason.name()))
}

pub(super) fn of_import(answer: &pb::ImportKeysResponse) -> Option<(OrderOutcome, String)> {
    let mut failures = answer.results.iter().filter_map(|result| result.failure.as_ref());
    let reason = failures.next()?.detail.as_ref().map_or("", |detail| &detail.reason);
    Some(incomplete(1 + failures.count() as u64, reason))
}

pub(super) fn of_library(written: &bool) -> Option<(OrderOutcome, String)> {
    (!written).then(|| (OrderOutcome::Rejected, "a library of that name exists".to_owned()))
}

#[cfg(test)]
mod tests {
    use raftcache_core::cluster::table::RoutingTable;
    use raftcache_core::types::{Error, Reason};

    use super::*;
    use crate::grpc::error_status::{failure, status};

    #[test]
    fn a_failure_is_found_in_a_status_and_in_a_batch() {
        let table = RoutingTable::default();
        assert_eq!(of_restore(&Imported::default()), None);
        for error in [Reason::NotReady, Reason::DeadlineAfterPropose].map(Error::from) {
            assert_eq!(status(&error, &table).explain(), error.explain());
            let expected = Some(incomplete(1, error.reason.name()));
            let mut results = vec![pb::ImportKeyResult::default(); 2];
            results[1].failure = Some(failure(&error, &table));
            assert_eq!(
                of_import(&pb::ImportKeysResponse { results, ..Default::default() }),
                expected
            );
            let (unfinished, unfinished_because) = (vec![7], Some(error));
            let imported = Imported { unfinished, unfinished_because, ..Imported::default() };
            assert_eq!(of_restore(&imported), expected);
        }
    }
}
