//! Locates the keys of a command line.

use std::ops::Range;

use bytes::Bytes;

use super::parse::{is, parse_i64};

/// Where the keys stand among the arguments. Index 0 is the command's name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyPositions {
    None,
    /// From `first` to `last`, which counts from the end if it is negative.
    Range {
        first: usize,
        last: i32,
        step: usize,
    },
    /// Argument `count_at` says how many keys follow it.
    Counted {
        count_at: usize,
        step: usize,
    },
    /// Argument 1 is a key, and argument 2 says how many more follow it: at least one.
    DestinationAndCounted,
    /// The first half of the arguments after `STREAMS`.
    Streams,
    /// Argument 1 is a key, and an option may name a destination.
    SourceAndStore(&'static StoreOption),
}

/// An option whose value is a destination key. Of several, the last counts. The destination is a call's first key, and
/// also stays among its other arguments, so the options parse as the client sent them.
#[derive(PartialEq, Eq, Debug)]
pub struct StoreOption {
    /// The index of the first option. At least 2.
    pub options_at: usize,
    /// In lower case.
    pub keywords: &'static [&'static str],
    /// The other options that have values, and how many. A value is never taken for a keyword.
    pub skipped: &'static [(&'static str, usize)],
}

impl StoreOption {
    /// The index of the destination, if the options start at `from`.
    fn destination(&self, args: &[Bytes], from: usize) -> Option<usize> {
        let (mut at, mut found) = (from, None);
        while at + 1 < args.len() {
            if self.keywords.iter().any(|keyword| is(&args[at], keyword)) {
                at += 1;
                found = Some(at);
            } else if let Some((_, values)) =
                self.skipped.iter().find(|(name, _)| is(&args[at], name))
            {
                at += values;
            }
            at += 1;
        }
        found
    }
}

/// The arguments that `args[count_at]` announces; empty if the count is invalid.
fn counted_range(args: &[Bytes], count_at: usize, step: usize) -> Range<usize> {
    let count = parse_i64(&args[count_at]).ok().and_then(|n| usize::try_from(n).ok());
    let end = count.and_then(|count| count.checked_mul(step)?.checked_add(count_at + 1));
    count_at + 1..end.filter(|end| *end <= args.len()).unwrap_or(0)
}

/// The keys of `XREAD` and `XREADGROUP`; empty unless each has an id.
fn streams_range(args: &[Bytes]) -> Range<usize> {
    let mut at = 1;
    while let Some(option) = args.get(at).filter(|option| !is(option, "streams")) {
        at += match option {
            _ if is(option, "group") => 3,
            _ if is(option, "noack") => 1,
            _ => 2,
        };
    }
    let rest = args.len().checked_sub(at + 1).filter(|rest| rest.is_multiple_of(2));
    rest.map_or(0..0, |rest| at + 1..at + 1 + rest / 2)
}

impl KeyPositions {
    /// The indices of the keys in a command line whose arity is right.
    #[inline]
    pub(super) fn indices(&self, args: &[Bytes]) -> impl Iterator<Item = usize> + use<> {
        let (range, step) = match *self {
            Self::None => (0..0, 1),
            Self::Range { first, last, step } => match usize::try_from(last) {
                Ok(last) => (first..(last + 1).min(args.len()), step),
                Err(_) => {
                    (first..(args.len() + 1).saturating_sub(last.unsigned_abs() as usize), step)
                }
            },
            Self::Counted { count_at, step } => (counted_range(args, count_at, step), step),
            Self::DestinationAndCounted => (counted_range(args, 2, 1), 1),
            Self::Streams => (streams_range(args), 1),
            Self::SourceAndStore(store) => store
                .destination(args, store.options_at)
                .map_or((1..2, 1), |at| (1..at + 1, at - 1)),
        };
        let has_destination = matches!(self, Self::DestinationAndCounted) && !range.is_empty();
        has_destination.then_some(1).into_iter().chain(range.step_by(step))
    }

    /// See `Row::takes`. There is at least one key.
    #[inline]
    pub(super) fn takes(&self, keys: usize, others: &[Bytes]) -> bool {
        let counts = |at: usize, keys: usize| {
            others.get(at).is_some_and(|arg| parse_i64(arg) == Ok(keys as i64))
        };
        match *self {
            Self::None => false,
            Self::Range { first, last, step } => {
                let total = 1 + keys + others.len();
                let last = if last < 0 { total as i64 + i64::from(last) } else { last.into() };
                let last_key = (first + (keys - 1) * step) as i64;
                (last_key..last_key + step as i64).contains(&last)
            }
            Self::Counted { count_at, .. } => counts(count_at - 1, keys),
            Self::DestinationAndCounted => keys > 1 && counts(0, keys - 1),
            Self::Streams => {
                others.len().checked_sub(keys + 1).is_some_and(|at| is(&others[at], "streams"))
            }
            Self::SourceAndStore(store) => {
                keys == 1 + usize::from(store.destination(others, store.options_at - 2).is_some())
            }
        }
    }

    pub(super) fn has_key_at(&self, at: usize) -> bool {
        match *self {
            Self::None | Self::Streams => false,
            Self::DestinationAndCounted | Self::SourceAndStore(_) => at == 1,
            // With a step of 1, keys cannot be told from the arguments that follow them.
            Self::Counted { count_at, step } => {
                step > 1 && at > count_at && (at - count_at - 1).is_multiple_of(step)
            }
            Self::Range { first, last, step } => {
                let within =
                    at >= first && usize::try_from(last).ok().is_none_or(|last| at <= last);
                within && (at - first).is_multiple_of(step)
            }
        }
    }
}
