//! The promises of one consumer group: every added job is delivered, as new at most once, and never after its `XACK`.
//!
//! A job stays pending until its `XACK`, so no crash and no lost reply excuses a missing one.

use std::collections::BTreeMap;

use super::Finding;
use crate::history::Timed;

/// An operation that was not rejected. Reads without a reply are left out.
#[derive(Clone, PartialEq, Debug)]
pub enum DeliveryStep {
    Add(i64),
    /// The jobs of `XREADGROUP` with `>`.
    New(Vec<i64>),
    /// Jobs that were pending.
    Again(Vec<i64>),
    /// Only of a delivered job. `was_pending` is `None` without a reply.
    Ack {
        job: i64,
        was_pending: Option<bool>,
    },
    /// The number of pending jobs.
    Pending(u64),
}

#[derive(Default)]
struct JobEvents<'a> {
    add: Option<&'a Timed<DeliveryStep>>,
    deliveries: Vec<&'a Timed<DeliveryStep>>,
    acks: Vec<(&'a Timed<DeliveryStep>, Option<bool>)>,
}

/// Checks the history of one stream. Each job is added at most once.
pub fn check(all: &[Timed<DeliveryStep>]) -> Finding {
    let mut jobs = BTreeMap::<i64, JobEvents<'_>>::new();
    for event in all {
        match &event.step {
            DeliveryStep::Add(job) => jobs.entry(*job).or_default().add = Some(event),
            DeliveryStep::New(taken) | DeliveryStep::Again(taken) => {
                taken.iter().for_each(|job| jobs.entry(*job).or_default().deliveries.push(event));
            }
            DeliveryStep::Ack { job, was_pending } => {
                jobs.entry(*job).or_default().acks.push((event, *was_pending))
            }
            DeliveryStep::Pending(_) => {}
        }
    }
    let last = |step: DeliveryStep, until: i64| {
        all.iter().filter(|one| one.step == step && one.returned < until).max_by_key(|one| one.call)
    };
    let drained = last(DeliveryStep::Pending(0), i64::MAX)
        .and_then(|count| Some([last(DeliveryStep::New(Vec::new()), count.call)?, count]));
    jobs.iter().fold(Finding::Fine, |found, (job, events)| {
        found
            .and(|| events.check_deliveries(*job))
            .and(|| events.check_acks(*job))
            .and(|| events.check_done(*job, drained))
    })
}

impl JobEvents<'_> {
    fn check_deliveries(&self, job: i64) -> Finding {
        let is_new = |event: &Timed<DeliveryStep>| matches!(event.step, DeliveryStep::New(_));
        for (at, &delivery) in self.deliveries.iter().enumerate() {
            if self.add.is_none_or(|add| delivery.before(add)) {
                return Finding::wrong(
                    format!("{job} is delivered, and was not added"),
                    [delivery],
                );
            }
            if let Some((ack, _)) = self.acks.iter().find(|(ack, _)| ack.before(delivery)) {
                return Finding::wrong(
                    format!("{job} is delivered after its XACK"),
                    [*ack, delivery],
                );
            }
            let mut others = self.deliveries[..at].iter().chain(&self.deliveries[at + 1..]);
            if is_new(delivery)
                && let Some(other) = others.find(|other| is_new(other) || other.before(delivery))
            {
                return Finding::wrong(
                    format!("{job} is delivered as new a second time"),
                    [*other, delivery],
                );
            }
        }
        Finding::Fine
    }

    fn check_acks(&self, job: i64) -> Finding {
        let with =
            |reply| self.acks.iter().filter(move |(_, own)| *own == reply).map(|(ack, _)| *ack);
        if with(Some(true)).count() > 1 {
            return Finding::wrong(format!("two XACKs have removed {job}"), with(Some(true)));
        }
        match with(Some(false))
            .find(|ack| with(Some(true)).chain(with(None)).all(|other| ack.before(other)))
        {
            Some(ack) => Finding::wrong(format!("{job} was delivered, and is not pending"), [ack]),
            None => Finding::Fine,
        }
    }

    /// `drained` is a read that found no new job, and a later count of no pending ones.
    fn check_done(&self, job: i64, drained: Option<[&Timed<DeliveryStep>; 2]>) -> Finding {
        let answered = self.add.filter(|add| add.returned < i64::MAX);
        let Some(known) = answered.or(self.deliveries.first().copied()) else {
            return Finding::Fine;
        };
        match drained.filter(|[read, _]| known.before(read)) {
            None => Finding::GaveUp("the stream was not drained at the end".to_owned()),
            Some([read, count]) if self.deliveries.is_empty() || self.acks.is_empty() => {
                Finding::wrong(format!("{job} is lost"), [known, read, count])
            }
            Some(_) => Finding::Fine,
        }
    }
}
