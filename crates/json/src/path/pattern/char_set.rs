//! Sets of characters, as ranges of code points.

use super::unicode::CASE_RUNS;

/// The first and the last code point.
pub(super) type CharRange = (u32, u32);

/// The code points that are no characters.
const SURROGATES: CharRange = (0xd800, 0xdfff);

/// Invariant: the ranges ascend, do not touch, and neither begin nor end at a surrogate.
pub(super) struct CharSet(Vec<CharRange>);

impl CharSet {
    pub(super) fn new(mut ranges: Vec<CharRange>) -> Self {
        ranges.sort_unstable();
        ranges.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1 + 1;
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
        ranges.shrink_to_fit();
        CharSet(ranges)
    }

    pub(super) fn ranges(&self) -> &[CharRange] {
        &self.0
    }

    pub(super) fn contains(&self, member: char) -> bool {
        contains(&self.0, member)
    }

    pub(super) fn negated_if(mut self, is_negated: bool) -> Self {
        if !is_negated {
            return self;
        }
        let end = u32::from(char::MAX) + 1;
        self.0.extend([SURROGATES, (end, end)]);
        let mut gaps = Vec::new();
        let mut next = 0;
        for (first, last) in CharSet::new(self.0).0 {
            if next < first {
                gaps.push((next, first - 1));
            }
            next = last + 1;
        }
        CharSet(gaps)
    }

    /// Appends the set in the syntax of a regular expression.
    pub(super) fn write(&self, text: &mut String) {
        if self.0.is_empty() {
            return text.push_str(r"[^\s\S]");
        }
        text.push('[');
        for (first, last) in &self.0 {
            write_char(*first, text);
            text.push('-');
            write_char(*last, text);
        }
        text.push(']');
    }
}

fn write_char(code: u32, text: &mut String) {
    let member = char::from_u32(code).expect("ranges begin and end at characters");
    if matches!(member, '\\' | '[' | ']' | '^' | '-' | '&' | '~') {
        text.push('\\');
    }
    text.push(member);
}

/// Whether one of the ascending ranges holds `member`.
pub(super) fn contains(ranges: &[CharRange], member: char) -> bool {
    let code = u32::from(member);
    ranges.get(ranges.partition_point(|range| range.1 < code)).is_some_and(|range| range.0 <= code)
}

/// One bit for each ASCII character in the ascending ranges.
pub(super) fn ascii_mask(ranges: &[CharRange]) -> u128 {
    let ascii = ranges.iter().take_while(|range| range.0 < 128);
    ascii.fold(0, |mask, &(first, last)| {
        mask | ((u128::MAX << first) & (u128::MAX >> (127 - last.min(127))))
    })
}

/// Adds the characters that differ only in case from one in `range`.
pub(super) fn add_other_cases(range: CharRange, ranges: &mut Vec<CharRange>) {
    for &(first, last, stride, distance) in CASE_RUNS {
        for (from, to) in [(0, distance), (distance, 0)] {
            for code in range.0.max(first + from)..range.1.min(last + from) + 1 {
                if (code - from - first).is_multiple_of(stride) {
                    ranges.push((code - from + to, code - from + to));
                }
            }
        }
    }
}
