//! The regular expressions of `=~`.
//!
//! Redis uses the `regex` crate. `regex-lite` has the same syntax and also takes linear time, but its classes and case folding
//! know only ASCII, and its size limit depends on the platform. So `translator` first spells out every class from the fixed
//! tables in `unicode`, and counts the states. Compiling and matching are charged in advance from that count.

mod char_set;
#[cfg(test)]
mod tests;
mod translator;
mod unicode;

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;

use regex_lite::{Regex, RegexBuilder};

use self::char_set::contains;
use self::translator::{Translation, translate};
use super::error::{PATTERN_NESTING_MAX, PathError};
use crate::{Budget, Error, Kind, Node};

/// Work and scratch bytes for compiling any expression.
const PATTERN_BYTES: usize = 2048;
/// Work and scratch bytes for each byte of an expression.
const SOURCE_BYTES: usize = 256;
/// Work and scratch bytes for each state, with its share of the matcher's tables.
const STATE_BYTES: usize = 160;
/// Work and scratch bytes for each range of a state.
const RANGE_BYTES: usize = 8;
/// Work for starting a search.
const SEARCH_WORK: usize = 32;
/// Work for each character of a text, besides one for each state that can be active.
const CHAR_WORK: usize = 4;
/// Ranges that the matcher passes over for one unit of work.
const RANGES_PER_WORK: usize = 16;
/// Above any depth that the translator allows: a group adds an alternation, a sequence and its repetitions.
const NEST_LIMIT: u32 = 8 * PATTERN_NESTING_MAX as u32;

/// The compiled expressions of one path. An invalid one is `None` and matches nothing, as in Redis.
#[derive(Default)]
pub(super) struct PatternCache(RefCell<BTreeMap<Box<str>, Option<Pattern>>>);

impl PatternCache {
    /// Whether both values are strings, and the expression `source` matches a part of `text`.
    pub(super) fn is_match(&self, source: &Node<'_>, text: &Node<'_>) -> Result<bool, Error> {
        if source.kind() != Kind::String || text.kind() != Kind::String {
            return Ok(false);
        }
        let budget = text.budget();
        budget.charge_work(SEARCH_WORK + source.len() + text.len() / 8)?;
        let (source, text) = source.as_str()?.zip(text.as_str()?).ok_or(Error::Damaged)?;
        let search = |pattern: &Option<Pattern>| {
            pattern.as_ref().map_or(Ok(false), |pattern| pattern.is_match(&text, budget))
        };
        let mut patterns = self.0.borrow_mut();
        if let Some(pattern) = patterns.get(&*source) {
            return search(pattern);
        }
        let pattern = Pattern::compile(&source, budget)?;
        search(patterns.entry(source.into()).or_insert(pattern))
    }
}

struct Pattern {
    regex: Regex,
    translation: Translation,
}

impl Pattern {
    fn compile(source: &str, budget: &dyn Budget) -> Result<Option<Pattern>, Error> {
        charge(budget, source.len().saturating_mul(SOURCE_BYTES).saturating_add(PATTERN_BYTES))?;
        let Some(translation) = translate(source, budget)? else { return Ok(None) };
        charge(budget, translation.size.states * STATE_BYTES)?;
        charge(budget, translation.size.ranges.saturating_mul(RANGE_BYTES))?;
        // With its limits out of reach, the builder fails only for invalid syntax.
        let regex = RegexBuilder::new(&translation.text)
            .size_limit(usize::MAX)
            .nest_limit(NEST_LIMIT)
            .build();
        Ok(regex.ok().map(|regex| Pattern { regex, translation }))
    }

    fn is_match(&self, text: &str, budget: &dyn Budget) -> Result<bool, Error> {
        budget.charge_work(self.search_work(text))?;
        Ok(self.regex.is_match(&self.with_ascii_words(text, budget)?))
    }

    /// An upper bound of the steps of a search.
    fn search_work(&self, text: &str) -> usize {
        let Translation { size, sets, is_sequence, .. } = &self.translation;
        let chars = text.chars().count();
        // The matcher passes over the ranges below a character, and few lie below an ASCII character.
        let non_ascii = text.bytes().filter(|byte| *byte >= 0xc0).count();
        let range_work = non_ascii.saturating_mul(size.ranges / RANGES_PER_WORK);
        // In a sequence, only a character of the first set starts an attempt, which passes each state once.
        let passes = match sets.first() {
            Some(first) if *is_sequence => {
                text.chars().filter(|next| first.contains(*next)).count()
            }
            _ => chars,
        };
        (passes + 1)
            .saturating_mul(size.states)
            .saturating_add(range_work)
            .saturating_add(chars * CHAR_WORK)
    }

    /// The word boundaries of `regex-lite` know only ASCII. So each other word character is replaced by an ASCII one that is
    /// in the same sets of the expression.
    fn with_ascii_words<'t>(
        &self,
        text: &'t str,
        budget: &dyn Budget,
    ) -> Result<Cow<'t, str>, Error> {
        if !self.translation.has_word_boundary || text.is_ascii() {
            return Ok(Cow::Borrowed(text));
        }
        budget.charge_scratch(text.len())?;
        let sets = &self.translation.sets;
        let mut replaced = String::with_capacity(text.len());
        for next in text.chars() {
            if next.is_ascii() || !contains(unicode::WORD, next) {
                replaced.push(next);
                continue;
            }
            budget.charge_work(CHAR_WORK * (sets.len() + 1))?;
            let alike = sets.iter().fold(char_set::ascii_mask(unicode::WORD), |alike, set| {
                let members = char_set::ascii_mask(set.ranges());
                alike & if set.contains(next) { members } else { !members }
            });
            if alike == 0 {
                return Err(PathError::PatternUnsupported(
                    "both word boundaries and non-ASCII letters",
                )
                .into());
            }
            replaced.push(char::from(alike.trailing_zeros() as u8));
        }
        Ok(Cow::Owned(replaced))
    }
}

fn charge(budget: &dyn Budget, bytes: usize) -> Result<(), Error> {
    budget.charge_work(bytes)?;
    budget.charge_scratch(bytes)
}
