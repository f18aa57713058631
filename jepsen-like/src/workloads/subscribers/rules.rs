//! Until it is closed, a subscription gets every message once and in order: in that of the writes to each counter, and in
//! that of each Redis client. One that stays open gets every message that was acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::check::Finding;
use crate::history::Timed;

/// The messages since the last look.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Received {
    pub ids: Vec<i64>,
    pub is_closed: bool,
}

#[derive(Clone, PartialEq, Debug)]
pub enum SubscriberStep {
    /// A message. Every write to a counter has one, and `count` is its result if that is known.
    Send {
        id: i64,
        counter: Option<u32>,
        count: Option<i64>,
    },
    Subscribe(i64),
    Receive {
        subscription: i64,
        received: Received,
        is_last: bool,
    },
}

type Step = Timed<SubscriberStep>;

/// A message of a subscription.
#[derive(Clone, Copy)]
struct Arrival<'a> {
    id: i64,
    sent: &'a Step,
    received: &'a Step,
}

fn is_acknowledged(step: &Step) -> bool {
    step.returned != i64::MAX
}

pub fn check(steps: &[Step]) -> Finding {
    let (mut sent, mut subscribed) = (BTreeMap::<i64, &Step>::new(), BTreeMap::<i64, &Step>::new());
    let mut looks = BTreeMap::<i64, Vec<&Step>>::new();
    for one in steps {
        match one.step {
            SubscriberStep::Send { id, .. } => sent.extend([(id, one)]),
            SubscriberStep::Subscribe(number) => subscribed.extend([(number, one)]),
            SubscriberStep::Receive { subscription, .. } => {
                looks.entry(subscription).or_default().push(one);
            }
        }
    }
    let redis_clients = BTreeSet::from_iter(subscribed.values().map(|one| one.process));
    let mut has_messages = false;
    for (number, subscribe) in subscribed {
        let looks = looks.remove(&number).unwrap_or_default();
        let arrivals = match arrivals(&looks, &sent) {
            Ok(arrivals) => arrivals,
            Err(finding) => return finding,
        };
        has_messages |= !arrivals.is_empty();
        let finding = in_write_order(&arrivals, subscribe)
            .and(|| in_client_order(&arrivals, &redis_clients))
            .and(|| none_missing(&arrivals, (subscribe, &looks), &sent, &redis_clients));
        if finding != Finding::Fine {
            return finding;
        }
    }
    // A cluster that closes every subscriber at once passes every other rule.
    if has_messages { Finding::Fine } else { Finding::GaveUp("no message arrived".to_owned()) }
}

fn arrivals<'a>(
    looks: &[&'a Step],
    sent: &BTreeMap<i64, &'a Step>,
) -> Result<Vec<Arrival<'a>>, Finding> {
    let (mut arrivals, mut seen) = (Vec::new(), BTreeSet::new());
    for &look in looks {
        let SubscriberStep::Receive { received, .. } = &look.step else { continue };
        for &id in &received.ids {
            let Some(&sent) = sent.get(&id) else {
                return Err(Finding::wrong(format!("message {id} was never published"), [look]));
            };
            if !seen.insert(id) {
                return Err(Finding::wrong(format!("message {id} arrived twice"), [sent, look]));
            }
            arrivals.push(Arrival { id, sent, received: look });
        }
    }
    Ok(arrivals)
}

fn out_of_order(early: Arrival<'_>, late: Arrival<'_>) -> Finding {
    let problem = format!("message {} arrived before message {}", early.id, late.id);
    Finding::wrong(problem, [early.sent, late.sent, late.received])
}

/// Each message of a counter stands for one more than the message before. Those of writes that began before the
/// subscription was confirmed may be missing.
fn in_write_order(arrivals: &[Arrival<'_>], subscribe: &Step) -> Finding {
    // By counter: the last message with a known count, that count, and the messages since.
    let (mut last, mut gap) = (BTreeMap::<u32, (Arrival<'_>, i64, i64)>::new(), Finding::Fine);
    for &arrival in arrivals {
        let SubscriberStep::Send { counter: Some(counter), count, .. } = arrival.sent.step else {
            continue;
        };
        let Some(count) = count else {
            last.entry(counter).and_modify(|(_, _, since)| *since += 1);
            continue;
        };
        let Some((before, known, since)) = last.insert(counter, (arrival, count, 0)) else {
            continue;
        };
        if count <= known + since {
            return out_of_order(before, arrival);
        }
        if count > known + since + 1 && subscribe.before(before.sent) {
            let problem = format!("a gap between counts {known} and {count} of counter {counter}");
            gap =
                gap.and(|| Finding::wrong(problem, [before.sent, arrival.sent, arrival.received]));
        }
    }
    gap
}

fn in_client_order(arrivals: &[Arrival<'_>], redis_clients: &BTreeSet<u32>) -> Finding {
    let mut newest = BTreeMap::<u32, Arrival<'_>>::new();
    for &arrival in arrivals.iter().filter(|one| redis_clients.contains(&one.sent.process)) {
        let newest = newest.entry(arrival.sent.process).or_insert(arrival);
        if arrival.sent.before(newest.sent) {
            return out_of_order(*newest, arrival);
        }
        if arrival.sent.call > newest.sent.call {
            *newest = arrival;
        }
    }
    Finding::Fine
}

/// An acknowledged message is missing if a later one of its client has arrived, or the subscription is open at the end.
fn none_missing(
    arrivals: &[Arrival<'_>],
    (subscribe, looks): (&Step, &[&Step]),
    sent: &BTreeMap<i64, &Step>,
    redis_clients: &BTreeSet<u32>,
) -> Finding {
    let open_at_end = looks.last().copied().filter(|look| {
        matches!(&look.step, SubscriberStep::Receive { received, is_last: true, .. } if !received.is_closed)
    });
    let ids = BTreeSet::from_iter(arrivals.iter().map(|one| one.id));
    let of_redis = arrivals.iter().filter(|one| redis_clients.contains(&one.sent.process));
    let last_of = BTreeMap::from_iter(of_redis.map(|one| (one.sent.process, one)));
    for (id, &one) in sent {
        if ids.contains(id) || !is_acknowledged(one) || !subscribe.before(one) {
            continue;
        }
        let later = last_of.get(&one.process).filter(|last| one.before(last.sent));
        if let Some(proof) = later.map(|last| last.received).or(open_at_end) {
            let problem = format!("message {id} is missing on an open connection");
            return Finding::wrong(problem, [subscribe, one, proof]);
        }
    }
    Finding::Fine
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Process 1 subscribes, and publishes 1 to 3. Process 2 counts up with 11 to 14, and gets no reply for 12.
    fn problem(ids: &[i64], is_closed: bool) -> String {
        let plain = (1..=3).map(|id| (1, SubscriberStep::Send { id, counter: None, count: None }));
        let counted = (11..=14).map(|id| {
            (2, SubscriberStep::Send { id, counter: Some(0), count: (id != 12).then_some(id) })
        });
        let received = Received { ids: ids.to_vec(), is_closed };
        let look = SubscriberStep::Receive { subscription: 0, received, is_last: true };
        let all = [(1, SubscriberStep::Subscribe(0))].into_iter().chain(plain).chain(counted);
        let timed = |(at, (process, step)): (usize, (u32, SubscriberStep))| {
            let is_unknown = matches!(step, SubscriberStep::Send { id: 12, .. });
            let call = 10 * at as i64;
            Timed {
                step,
                call,
                returned: if is_unknown { i64::MAX } else { call + 1 },
                process,
                at,
            }
        };
        match check(&Vec::from_iter(all.chain([(1, look)]).enumerate().map(timed))) {
            Finding::Fine => String::new(),
            Finding::GaveUp(problem) | Finding::Wrong(problem, _) => problem,
        }
    }

    #[test]
    fn all_messages_pass_and_so_do_the_first_ones_of_a_closed_subscriber() {
        assert_eq!(problem(&[11, 1, 2, 12, 13, 3, 14], false), "");
        assert_eq!(problem(&[1, 11, 12], true), "");
        assert_eq!(problem(&[], true), "no message arrived");
    }

    #[test]
    fn a_gap_is_found() {
        assert_eq!(problem(&[1, 3], true), "message 2 is missing on an open connection");
        assert_eq!(problem(&[11, 13], true), "a gap between counts 11 and 13 of counter 0");
        let tail = problem(&[1, 2, 3, 11, 12, 13], false);
        assert_eq!(tail, "message 14 is missing on an open connection");
    }

    #[test]
    fn a_reorder_is_found() {
        assert_eq!(problem(&[2, 1, 3], true), "message 2 arrived before message 1");
        assert_eq!(problem(&[11, 12, 14, 13], true), "message 14 arrived before message 13");
    }

    #[test]
    fn a_repeated_or_invented_message_is_found() {
        assert_eq!(problem(&[1, 1], true), "message 1 arrived twice");
        assert_eq!(problem(&[7], true), "message 7 was never published");
    }
}
