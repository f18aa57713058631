//! The model's paths. They are generated as trees and printed, so the model needs no parser. Evaluation is breadth first.

use std::cmp::Ordering;

use super::Generator;
use super::tree::{Json, Positions};

/// A regular expression, and a function with the same meaning.
type TextTest = (&'static str, fn(&str) -> bool);

const TEXT_TESTS: [TextTest; 3] = [
    ("^a", |text| text.starts_with('a')),
    ("(?i)aB|É", |text| text.to_lowercase().contains("ab") || text.contains('é')),
    ("^.?$", |text| text.chars().count() <= 1),
];

pub(super) enum Selector {
    Names(Vec<String>),
    Indexes(Vec<i64>),
    All,
    Slice(Option<i64>, Option<i64>, usize),
    /// Alternatives, each of which is a list of tests that must all hold.
    Filter(Vec<Vec<FilterTest>>),
    Recursive(Box<Selector>),
}

pub(super) enum FilterTest {
    Exists(FilterTerm),
    Compare(FilterTerm, &'static str, FilterTerm),
    Matches(FilterTerm, TextTest),
}

pub(super) enum FilterTerm {
    Literal(Json),
    Current(Vec<Selector>),
    Root(Vec<Selector>),
}

pub(super) fn find(path: &[Selector], start: &Json, root: &Json) -> Vec<Positions> {
    path.iter().fold(vec![Vec::new()], |found, selector| {
        found.iter().flat_map(|parent| selector.select(parent, start, root)).collect()
    })
}

pub(super) fn path_text(path: &[Selector]) -> String {
    path.iter().map(Selector::text).collect()
}

/// An index within `0..=len`. A negative one counts from the end.
pub(super) fn clamped(index: i64, len: usize) -> usize {
    (if index < 0 { index + len as i64 } else { index }).clamp(0, len as i64) as usize
}

fn joined<T>(items: &[T], separator: &str, text: impl Fn(&T) -> String) -> String {
    Vec::from_iter(items.iter().map(text)).join(separator)
}

impl Selector {
    pub(super) fn is_static(&self) -> bool {
        match self {
            Selector::Names(names) => names.len() == 1,
            Selector::Indexes(indexes) => indexes.len() == 1,
            _ => false,
        }
    }

    fn select(&self, parent: &[usize], start: &Json, root: &Json) -> Vec<Positions> {
        let value = start.at(parent);
        let len = value.child_count();
        let child = |at: usize| [parent, &[at]].concat();
        match self {
            Selector::Names(names) => {
                names.iter().filter_map(|name| value.position_of(name)).map(child).collect()
            }
            Selector::Indexes(_) | Selector::Slice(..) if !matches!(value, Json::Array(_)) => {
                Vec::new()
            }
            Selector::Indexes(indexes) => indexes
                .iter()
                .map(|index| clamped(*index, len))
                .filter(|at| *at < len)
                .map(child)
                .collect(),
            Selector::All => (0..len).map(child).collect(),
            Selector::Slice(from, to, step) => {
                let range = clamped(from.unwrap_or(0), len)..to.map_or(len, |to| clamped(to, len));
                range.step_by(*step).map(child).collect()
            }
            Selector::Filter(alternatives) => {
                let holds = |at: &usize| {
                    alternatives
                        .iter()
                        .any(|all| all.iter().all(|test| test.holds(value.at(&[*at]), root)))
                };
                (0..len).filter(holds).map(child).collect()
            }
            Selector::Recursive(inner) => {
                let deeper = (0..len).flat_map(|at| self.select(&child(at), start, root));
                inner.select(parent, start, root).into_iter().chain(deeper).collect()
            }
        }
    }

    fn text(&self) -> String {
        let bound = |index: &Option<i64>| index.map(|index| index.to_string()).unwrap_or_default();
        match self {
            Selector::Names(names) if names.len() == 1 && names[0].len() == 1 => {
                format!(".{}", names[0])
            }
            Selector::Names(names) => format!("{names:?}"),
            Selector::Indexes(indexes) => format!("{indexes:?}"),
            Selector::All => ".*".to_owned(),
            Selector::Slice(from, to, step) => format!("[{}:{}:{step}]", bound(from), bound(to)),
            Selector::Filter(alternatives) => {
                format!(
                    "[?({})]",
                    joined(alternatives, " || ", |all| joined(all, "&&", FilterTest::text))
                )
            }
            Selector::Recursive(inner) => format!("..{}", inner.text().trim_start_matches('.')),
        }
    }
}

impl FilterTest {
    fn holds(&self, current: &Json, root: &Json) -> bool {
        match self {
            FilterTest::Exists(term) => !term.values(current, root).is_empty(),
            FilterTest::Matches(term, (_, test)) => term
                .values(current, root)
                .iter()
                .any(|value| matches!(value, Json::Text(text) if test(text))),
            FilterTest::Compare(left, operator, right) => {
                let left = left.values(current, root);
                let right = right.values(current, root);
                let mut pairs =
                    left.iter().flat_map(|left| right.iter().map(move |right| (left, right)));
                match *operator {
                    "==" => pairs.any(|(left, right)| left.equals(right, true)),
                    "!=" => !pairs.any(|(left, right)| left.equals(right, true)),
                    _ => pairs
                        .filter_map(|(left, right)| relation(left, right))
                        .any(|sign| operator.contains(sign)),
                }
            }
        }
    }

    fn text(&self) -> String {
        match self {
            FilterTest::Exists(term) => term.text(),
            FilterTest::Matches(term, (pattern, _)) => format!("{} =~ '{pattern}'", term.text()),
            FilterTest::Compare(left, operator, right) => {
                format!("{}{operator}{}", left.text(), right.text())
            }
        }
    }
}

fn relation(left: &Json, right: &Json) -> Option<char> {
    let order = match (left, right) {
        (Json::Null, Json::Null) => Ordering::Equal,
        (Json::Bool(left), Json::Bool(right)) => left.cmp(right),
        (Json::Text(left), Json::Text(right)) => left.cmp(right),
        _ => left.number()?.partial_cmp(&right.number()?)?,
    };
    Some(match order {
        Ordering::Less => '<',
        Ordering::Equal => '=',
        Ordering::Greater => '>',
    })
}

impl FilterTerm {
    fn values<'a>(&'a self, current: &'a Json, root: &'a Json) -> Vec<&'a Json> {
        let (path, start) = match self {
            FilterTerm::Literal(value) => return vec![value],
            FilterTerm::Current(path) => (path, current),
            FilterTerm::Root(path) => (path, root),
        };
        find(path, start, root).iter().map(|positions| start.at(positions)).collect()
    }

    fn text(&self) -> String {
        match self {
            FilterTerm::Literal(value) => value.to_string(),
            FilterTerm::Current(path) => format!("@{}", path_text(path)),
            FilterTerm::Root(path) => format!("${}", path_text(path)),
        }
    }
}

impl Generator {
    /// A path that mostly follows the shape of `value`, so that it has matches.
    pub(super) fn path(&mut self, mut value: &Json, root: &Json, len_max: usize) -> Vec<Selector> {
        let mut path = Vec::new();
        for _ in 0..self.below(len_max + 1).max(self.below(len_max + 1)) {
            if value.child_count() == 0 && self.below(4) > 0 {
                break;
            }
            let selector = self.selector(value, root, len_max / 2);
            let found = selector.select(&[], value, root);
            value = found.get(self.below(found.len())).map_or(&Json::Null, |child| value.at(child));
            path.push(if self.below(6) == 0 {
                Selector::Recursive(Box::new(selector))
            } else {
                selector
            });
        }
        path
    }

    fn selector(&mut self, value: &Json, root: &Json, filter_len_max: usize) -> Selector {
        let len = value.child_count();
        match self.below(10) {
            0 | 1 => Selector::All,
            2 | 3 if len > 0 => {
                let sample = value.at(&[self.below(len)]);
                let counts = self.pick::<&[usize]>(&[&[1], &[1], &[2], &[1, 2], &[2, 1]]);
                let tests = |count: &usize| {
                    (0..*count).map(|_| self.test(sample, root, filter_len_max)).collect()
                };
                Selector::Filter(counts.iter().map(tests).collect())
            }
            4 | 5 if matches!(value, Json::Array(_)) => {
                let mut bound = || (self.below(2) == 0).then(|| self.signed(len + 1));
                Selector::Slice(bound(), bound(), self.pick(&[1, 1, 2, 3, 40]))
            }
            6 => self.keys(value, 3),
            _ => self.keys(value, 1),
        }
    }

    fn keys(&mut self, value: &Json, count: usize) -> Selector {
        if let Json::Array(items) = value {
            return Selector::Indexes((0..count).map(|_| self.signed(items.len() + 1)).collect());
        }
        let name = |_| match value {
            Json::Object(members) if !members.is_empty() && self.below(4) > 0 => {
                members[self.below(members.len())].0.clone()
            }
            _ => self.name(),
        };
        Selector::Names((0..count).map(name).collect())
    }

    fn test(&mut self, sample: &Json, root: &Json, len_max: usize) -> FilterTest {
        let left = FilterTerm::Current(self.path(sample, root, len_max));
        let right = match self.below(8) {
            0 => return FilterTest::Exists(left),
            1 => return FilterTest::Matches(left, self.pick(&TEXT_TESTS)),
            // In a large document, two lists of matches could exceed the limit on work.
            2 if !self.is_large => FilterTerm::Root(self.path(root, root, len_max.min(1))),
            3 => FilterTerm::Root(vec![self.keys(root, 1)]),
            4 => FilterTerm::Current(vec![self.keys(sample, 2)]),
            _ => FilterTerm::Literal(self.scalar()),
        };
        FilterTest::Compare(left, self.pick(&["==", "!=", "<", "<=", ">", ">="]), right)
    }
}
