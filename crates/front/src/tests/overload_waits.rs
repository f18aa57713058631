//! The calls that wait while full queues refuse them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use raftcache_base::metrics::Metrics;
use raftcache_base::reply_budget::ReplyBudget;
use raftcache_base::runtime::clock::now;
use raftcache_core::types::{Command, Error, Increment, Reason, Resource};
use raftcache_service::Operation;

use super::scripted::Scripted;
use crate::FrontLimits;
use crate::access::Sender;
use crate::front_end::{FrontEnd, RequestContext};
use crate::overload_wait::WaitRule;

fn refusing(what: Resource) -> (Arc<Scripted>, FrontEnd) {
    let answer = Mutex::new(Some(Err(Error::exhausted(what, 1))));
    let service = Arc::new(Scripted { answer, seen: Mutex::default() });
    let front = FrontEnd::new("grpc", service.clone(), FrontLimits::default(), &Metrics::new());
    (service, front)
}

/// The reason of the call's failure, and whether it has waited.
async fn failure(front: &FrontEnd, wait_rule: WaitRule) -> (Reason, bool) {
    let increment = Increment { key: Bytes::from_static(b"k"), delta: 1, new_ttl_ms: None };
    let operation = Operation::from(Command::Increment(increment));
    let call = front.context(Sender::default(), now(), Some(Duration::from_secs(5)), None);
    let (call, budget) = (RequestContext { wait_rule, ..call }, ReplyBudget::default());
    let result = front.run(operation.kind(), Ok((operation, None)), call, &budget).await;
    assert!(now() < call.deadline);
    (result.unwrap_err().reason, now() > call.arrived)
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_only_for_a_queue_and_only_if_it_may() {
    let cases = [
        (Resource::AdmissionDelay, WaitRule::AmongMany, true),
        (Resource::ShardDelay, WaitRule::AmongMany, true),
        (Resource::ShardDelay, WaitRule::AmongFew, true),
        (Resource::ShardDelay, WaitRule::Never, false),
        (Resource::UserRate, WaitRule::AmongMany, false),
        (Resource::DiskSpace, WaitRule::AmongMany, false),
    ];
    for (what, rule, waits) in cases {
        let (_, front) = refusing(what);
        let refusal = Reason::ResourceExhausted { what, limit: 1 };
        assert_eq!(failure(&front, rule).await, (refusal, waits));
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiting_call_gets_the_first_other_answer() {
    let (service, front) = refusing(Resource::ShardWrites);
    let stop = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        *service.answer.lock() = Some(Err(Reason::Stopping.into()));
    };
    assert_eq!(tokio::join!(failure(&front, WaitRule::AmongFew), stop).0, (Reason::Stopping, true));
}

#[tokio::test(start_paused = true)]
async fn the_waiting_calls_are_bounded() {
    let (_, front) = refusing(Resource::ShardWrites);
    let waiting = async |rule| {
        let calls = (0..5_000).map(|_| Box::pin(failure(&front, rule)));
        join_all(calls).await.iter().filter(|(_, waited)| *waited).count()
    };
    // The second round finds the room free again.
    for _ in 0..2 {
        let (few, many) = tokio::join!(waiting(WaitRule::AmongFew), waiting(WaitRule::AmongMany));
        assert!(few == 512 && (4_000..=4_096).contains(&many), "{few} and {many}");
    }
}
