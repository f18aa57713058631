//! Whether watches kept etcd's six promises: ordered, unique, reliable, atomic, resumable and bookmarkable.
//!
//! A transaction changes the three keys of one hash tag. It increments `count`, sets `id` to its unique id, and sets `odd` to
//! that id if it is odd, or else deletes `odd`. So the counts order the transactions of a tag, and no search is needed.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Finding;
use crate::history::Timed;

/// A key of a hash tag, in the order in which a transaction changes them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TagKey {
    Count,
    Id,
    Odd,
}

/// A hash tag, one of its keys, and the key's value. A deleted key has none.
pub type KeyState = (u32, TagKey, Option<i64>);

/// What a watcher did or received.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Observation {
    /// The watch began, from now or with a listing. A listing is repeated after each `Resync`.
    Opened { lists: bool },
    /// The changes in one message.
    Changes(Vec<KeyState>),
    /// A key of a listing.
    Listed(KeyState),
    /// The listing of these tags is complete.
    Synced(Vec<u32>),
    /// Changes of these tags may be missing.
    Resync(Vec<u32>),
    /// A progress mark. With a time, it claims that all writes acknowledged before then were delivered.
    Progress(Option<i64>),
    /// The watcher saved its cursor.
    Saved,
    /// The watcher opened a new stream at the saved cursor.
    Resumed,
    /// An event that no transaction causes, such as an eviction.
    Unexpected(String),
}

/// An operation of the workload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WatchStep {
    /// A transaction, with the new count if it was answered.
    Write { tag: u32, id: i64, count: Option<i64> },
    /// A watcher's number, and its next observations.
    Watch(u32, Vec<Observation>),
}

/// How much a history proves. A feed that only sends `Resync` breaks no promise.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Coverage {
    /// Pairs of a watcher and an acknowledged write that began after its watch.
    pub expected: usize,
    /// The `expected` pairs whose write was delivered as a change.
    pub delivered: usize,
    /// Tags that continued with a change after a resume.
    pub resumed: usize,
    /// Tags that continued with a `Resync` after a resume.
    pub not_resumed: usize,
    /// Tags that got a `Resync`.
    pub resyncs: usize,
}

/// Checks the promises, and that the history is evidence for them. Each watcher's steps are in order.
pub fn check(all: &[Timed<WatchStep>]) -> Finding {
    match verify(all) {
        Err(finding) => finding,
        Ok(Coverage { expected, delivered, .. }) if delivered * 2 <= expected => {
            Finding::GaveUp(format!("only {delivered} of {expected} writes were delivered"))
        }
        Ok(Coverage { resumed, not_resumed, .. }) if resumed < not_resumed => {
            Finding::GaveUp(format!("only {resumed} resumes continued; {not_resumed} got a resync"))
        }
        Ok(_) => Finding::Fine,
    }
}

/// Checks only the promises.
///
/// # Errors
/// With the first broken promise, or if a watcher stopped before the last write reached it.
pub fn verify(all: &[Timed<WatchStep>]) -> Result<Coverage, Finding> {
    let mut checker = WatchChecker::new(all);
    let mut watchers: BTreeMap<u32, WatcherState> = BTreeMap::new();
    for step in all {
        let WatchStep::Watch(number, observations) = &step.step else { continue };
        let watcher = watchers.entry(*number).or_default();
        for observation in observations {
            checker
                .observe(watcher, observation, step)
                .map_err(|why| Finding::wrong(format!("{why} (watcher {number})"), [step]))?;
        }
    }
    for (number, watcher) in &watchers {
        if let Some(missing) = checker.undelivered(watcher, i64::MAX) {
            return Err(Finding::GaveUp(format!("watcher {number} stopped before {missing}")));
        }
        for (id, (_, write)) in &checker.writes {
            if write.call > watcher.opened && write.returned < i64::MAX {
                checker.coverage.expected += 1;
                checker.coverage.delivered += usize::from(watcher.delivered.contains(id));
            }
        }
    }
    Ok(checker.coverage)
}

/// What a watcher may receive next for a tag.
#[derive(Clone, Copy)]
enum Expectation {
    /// Any later transaction, without skipping one that began after this time.
    Since(i64),
    /// More of the listing. These are the values so far, by [`TagKey`].
    Listing([Option<i64>; 3]),
    /// The next transaction.
    Next { has_odd: bool },
}

#[derive(Clone, Copy)]
struct TagPosition {
    /// No change up to this count may follow.
    count: i64,
    expects: Expectation,
    /// The promise that a wrong position breaks, from a resume until the next change.
    resumed_as: Option<&'static str>,
}

#[derive(Default)]
struct WatcherState {
    opened: i64,
    lists: bool,
    tags: BTreeMap<u32, TagPosition>,
    saved: BTreeMap<u32, TagPosition>,
    is_at_progress: bool,
    /// Ids of transactions.
    delivered: BTreeSet<i64>,
}

impl WatcherState {
    fn start(&self, time: i64) -> Expectation {
        if self.lists { Expectation::Listing([None; 3]) } else { Expectation::Since(time) }
    }

    fn position(&mut self, tag: u32) -> Result<&mut TagPosition, String> {
        self.tags.get_mut(&tag).ok_or_else(|| format!("invented: nobody wrote to tag {tag}"))
    }
}

#[derive(Default)]
struct WatchChecker<'a> {
    /// By id, with the tag.
    writes: BTreeMap<i64, (u32, &'a Timed<WatchStep>)>,
    /// The id by tag and count, and the count by id: from replies, or else from the first watcher to see them.
    ids: BTreeMap<(u32, i64), i64>,
    counts: BTreeMap<i64, i64>,
    coverage: Coverage,
}

impl<'a> WatchChecker<'a> {
    fn new(all: &'a [Timed<WatchStep>]) -> Self {
        let mut checker = WatchChecker::default();
        for step in all {
            let WatchStep::Write { tag, id, count } = step.step else { continue };
            checker.writes.insert(id, (tag, step));
            checker.ids.extend(count.map(|count| ((tag, count), id)));
            checker.counts.extend(count.map(|count| (id, count)));
        }
        checker
    }

    /// The known transactions of a tag above a count, in order.
    fn after(&self, tag: u32, count: i64) -> impl Iterator<Item = (i64, &Timed<WatchStep>)> {
        let later = self.ids.range((tag, count.saturating_add(1))..=(tag, i64::MAX));
        later.map(|((_, count), id)| (*count, self.writes[id].1))
    }

    /// Names something that the watcher must receive before it is up to date at `time`.
    fn undelivered(&self, watcher: &WatcherState, time: i64) -> Option<String> {
        watcher.tags.iter().find_map(|(tag, position)| {
            let since = match position.expects {
                Expectation::Listing(_) => return Some(format!("the listing of tag {tag}")),
                Expectation::Since(since) => since,
                Expectation::Next { .. } => i64::MIN,
            };
            // A transaction that follows one which began after `time` was not acknowledged by then.
            let mut begun = self.after(*tag, position.count).take_while(|(_, one)| one.call < time);
            let (count, _) = begun.find(|(_, one)| one.call > since && one.returned < time)?;
            Some(format!("count {count} of tag {tag}"))
        })
    }

    fn observe(
        &mut self,
        watcher: &mut WatcherState,
        observation: &Observation,
        step: &Timed<WatchStep>,
    ) -> Result<(), String> {
        let is_progress = matches!(observation, Observation::Progress(_));
        let follows_progress = std::mem::replace(&mut watcher.is_at_progress, is_progress);
        match observation {
            Observation::Opened { lists } => self.open(watcher, *lists, step),
            Observation::Changes(changes) => self.changes(watcher, changes, step)?,
            Observation::Listed((tag, key, value)) => match &mut watcher.position(*tag)?.expects {
                Expectation::Listing(values) if values[*key as usize].is_none() => {
                    values[*key as usize] = *value;
                }
                _ => return Err(format!("unique: {key:?} of tag {tag} was listed again")),
            },
            Observation::Synced(tags) => {
                for (tag, position) in watcher.tags.iter_mut().filter(|(tag, _)| tags.contains(tag))
                {
                    self.end_listing(*tag, position, step)?;
                }
            }
            Observation::Resync(tags) => {
                let expects = watcher.start(step.returned);
                for (_, position) in watcher.tags.iter_mut().filter(|(tag, _)| tags.contains(tag)) {
                    position.expects = expects;
                    self.coverage.resyncs += 1;
                    self.coverage.not_resumed += usize::from(position.resumed_as.take().is_some());
                }
            }
            Observation::Progress(time) => {
                if let Some(missing) = time.and_then(|time| self.undelivered(watcher, time)) {
                    return Err(format!("bookmarkable: progress overtook {missing}"));
                }
            }
            Observation::Saved => {
                let promise = if follows_progress { "bookmarkable" } else { "resumable" };
                watcher.saved.clone_from(&watcher.tags);
                watcher.saved.values_mut().for_each(|position| position.resumed_as = Some(promise));
            }
            Observation::Resumed => watcher.tags.clone_from(&watcher.saved),
            Observation::Unexpected(event) => return Err(format!("invented: {event}")),
        }
        Ok(())
    }

    fn open(&self, watcher: &mut WatcherState, lists: bool, step: &Timed<WatchStep>) {
        (watcher.opened, watcher.lists) = (step.returned, lists);
        let expects = watcher.start(step.returned);
        for tag in BTreeSet::from_iter(self.writes.values().map(|(tag, _)| *tag)) {
            let earlier = self.after(tag, 0).filter(|(_, write)| write.before(step));
            let count = earlier.map(|(count, _)| count).max().unwrap_or(0);
            watcher.tags.insert(tag, TagPosition { count, expects, resumed_as: None });
        }
    }

    fn changes(
        &mut self,
        watcher: &mut WatcherState,
        changes: &[KeyState],
        step: &Timed<WatchStep>,
    ) -> Result<(), String> {
        for transaction in changes.chunk_by(|one, next| {
            one.0 == next.0 && one.1 != TagKey::Odd && next.1 != TagKey::Count
        }) {
            let tag = transaction[0].0;
            if let Expectation::Listing(values) = &mut watcher.position(tag)?.expects {
                transaction.iter().try_for_each(|change| change_in_listing(values, *change))?;
                continue;
            }
            let incomplete = || format!("atomic: {transaction:?} is no whole transaction");
            let [(_, TagKey::Count, Some(count)), (_, TagKey::Id, Some(id)), ref rest @ ..] =
                *transaction
            else {
                return Err(incomplete());
            };
            self.identify((tag, count), id, step)?;
            let is_new = watcher.delivered.insert(id);
            let position = watcher.position(tag)?;
            self.check_order((tag, count), position, is_new)?;
            let odd = odd_value(id);
            let is_told = rest == [(tag, TagKey::Odd, odd)];
            // The delete of an absent key is no change.
            let is_whole = match (odd, position.expects) {
                (Some(_), _) | (None, Expectation::Next { has_odd: true }) => is_told,
                (None, Expectation::Next { has_odd: false }) => rest.is_empty(),
                (None, _) => is_told || rest.is_empty(),
            };
            if !is_whole {
                return Err(incomplete());
            }
            self.coverage.resumed += usize::from(position.resumed_as.take().is_some());
            (position.count, position.expects) =
                (count, Expectation::Next { has_odd: odd.is_some() });
        }
        Ok(())
    }

    fn check_order(
        &self,
        (tag, count): (u32, i64),
        position: &TagPosition,
        is_new: bool,
    ) -> Result<(), String> {
        let last = position.count;
        let skips = || match position.expects {
            Expectation::Since(since) => self
                .after(tag, last)
                .take_while(|(at, _)| *at < count)
                .any(|(_, one)| one.call > since),
            _ => count - 1 > last,
        };
        let promise = match count <= last {
            true if is_new => "ordered",
            true => "unique",
            false if skips() => "reliable",
            false => return Ok(()),
        };
        let promise = position.resumed_as.unwrap_or(promise);
        Err(format!("{promise}: count {count} of tag {tag} followed count {last}"))
    }

    /// Checks that the transaction `id` exists, and has this place for its client and for all watchers.
    fn identify(
        &mut self,
        (tag, count): (u32, i64),
        id: i64,
        step: &Timed<WatchStep>,
    ) -> Result<(), String> {
        if self.writes.get(&id).is_none_or(|(of, write)| *of != tag || step.before(write)) {
            return Err(format!("invented: nobody had written id {id} to tag {tag}"));
        }
        if *self.ids.entry((tag, count)).or_insert(id) != id
            || *self.counts.entry(id).or_insert(count) != count
        {
            return Err(format!("ordered: for others, id {id} is not count {count} of tag {tag}"));
        }
        Ok(())
    }

    /// A listing and the changes within it must add up to the state after one transaction.
    fn end_listing(
        &mut self,
        tag: u32,
        position: &mut TagPosition,
        step: &Timed<WatchStep>,
    ) -> Result<(), String> {
        let Expectation::Listing(values) = position.expects else { return Ok(()) };
        let (count, has_odd) = match values {
            [None, None, None] => (0, false),
            [Some(count), Some(id), odd] if odd == odd_value(id) => {
                self.identify((tag, count), id, step)?;
                (count, odd.is_some())
            }
            _ => return Err(format!("reliable: the listing of tag {tag} ended as {values:?}")),
        };
        if count < position.count {
            return Err(format!(
                "ordered: tag {tag} was listed at count {count}, after {}",
                position.count
            ));
        }
        (position.count, position.expects) = (count, Expectation::Next { has_odd });
        Ok(())
    }
}

/// The value of the key `odd` after the transaction `id`.
pub fn odd_value(id: i64) -> Option<i64> {
    (id % 2 != 0).then_some(id)
}

/// Only keys that the listing has passed get changes, so a transaction may show in part.
fn change_in_listing(
    values: &mut [Option<i64>; 3],
    (tag, key, value): KeyState,
) -> Result<(), String> {
    let before = std::mem::replace(&mut values[key as usize], value);
    if value == before {
        return Err(format!("unique: {key:?} of tag {tag} became {value:?} twice"));
    }
    if key == TagKey::Count && value != before.unwrap_or(0).checked_add(1) {
        return Err(format!("reliable: count {value:?} of tag {tag} followed {before:?}"));
    }
    Ok(())
}
