//! The verdict on the length of outages. Only a history with the fact [`OUTAGE_MAX_US`] gets one, because a busy machine
//! causes outages of any length.

use serde_json::Value;

use crate::check::{Judgement, Verdict, Violation};
use crate::history::{History, OUTAGE_MAX_US, Operation};
use crate::report::numbers::Numbers;

/// If a shard answered nobody for too long, the workload that first waited for it becomes invalid.
pub fn judge(history: &History, judgements: &mut [Judgement]) {
    let Some(max_us) = history.run.get(OUTAGE_MAX_US).and_then(Value::as_u64) else { return };
    let gaps = Numbers::new(history).shards.into_iter().map(|(shard, of)| (shard, of.gap));
    let Some((shard, gap)) = gaps.max_by_key(|(_, gap)| gap.length_us()) else {
        for judgement in judgements.iter_mut().filter(|one| one.verdict == Verdict::Valid) {
            judgement.verdict =
                Verdict::Unknown("outages need a workload within one shard".to_owned());
        }
        return;
    };
    if gap.length_us() <= max_us {
        return;
    }
    let is_first = |one: &Operation| one.shard == Some(shard) && one.call_us == gap.from_us;
    let first = history.operations.iter().position(is_first).expect("a gap begins with a call");
    let workload = history.operations[first].workload;
    let [length_s, max_s] = [gap.length_us(), max_us].map(|us| us as f64 / 1e6);
    for judgement in judgements.iter_mut().filter(|one| one.workload == workload) {
        // A wrong answer matters more.
        if !matches!(judgement.verdict, Verdict::Invalid(_)) {
            judgement.verdict = Verdict::Invalid(Violation {
                key: format!("shard {shard}"),
                problem: format!("no answer for {length_s:.2} s; the limit is {max_s:.2} s"),
                shown: vec![first],
            });
        }
    }
}
