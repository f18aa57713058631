//! The model's documents: plain trees.

use std::fmt::{self, Display, Formatter};

use super::Generator;

/// The positions of the children that lead to a value.
pub(super) type Positions = Vec<usize>;

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Json {
    Null,
    Bool(bool),
    Int(i64),
    Float(f64),
    Text(String),
    Array(Vec<Json>),
    Object(Vec<(String, Json)>),
}

impl Json {
    pub(super) fn count(count: usize) -> Json {
        Json::Int(count as i64)
    }

    pub(super) fn child_count(&self) -> usize {
        match self {
            Json::Array(items) => items.len(),
            Json::Object(members) => members.len(),
            _ => 0,
        }
    }

    pub(super) fn at(&self, positions: &[usize]) -> &Json {
        positions.iter().fold(self, |value, at| match value {
            Json::Array(items) => &items[*at],
            Json::Object(members) => &members[*at].1,
            _ => panic!("{value} has no children"),
        })
    }

    pub(super) fn at_mut(&mut self, positions: &[usize]) -> &mut Json {
        positions.iter().fold(self, |value, at| match value {
            Json::Array(items) => &mut items[*at],
            Json::Object(members) => &mut members[*at].1,
            _ => panic!("a scalar has no children"),
        })
    }

    pub(super) fn position_of(&self, name: &str) -> Option<usize> {
        let Json::Object(members) = self else { return None };
        members.iter().position(|member| member.0 == name)
    }

    pub(super) fn number(&self) -> Option<f64> {
        match self {
            Json::Int(integer) => Some(*integer as f64),
            Json::Float(float) => Some(*float),
            _ => None,
        }
    }

    /// Deep equality in any order of members. With `by_value`, 1 equals 1.0.
    pub(super) fn equals(&self, other: &Json, by_value: bool) -> bool {
        match (self, other) {
            _ if self.child_count() != other.child_count() => false,
            (Json::Array(left), Json::Array(right)) => {
                left.iter().zip(right).all(|(left, right)| left.equals(right, by_value))
            }
            (Json::Object(left), Json::Object(right)) => left.iter().all(|(name, left)| {
                other.position_of(name).is_some_and(|at| left.equals(&right[at].1, by_value))
            }),
            _ if by_value && self.number().is_some() => self.number() == other.number(),
            _ => self == other,
        }
    }

    /// RFC 7396.
    pub(super) fn merge(&mut self, patch: &Json) {
        let Json::Object(changes) = patch else { return self.clone_from(patch) };
        let mut members =
            if let Json::Object(members) = self { std::mem::take(members) } else { Vec::new() };
        for (name, change) in changes {
            let at = members.iter().position(|member| member.0 == *name).unwrap_or(members.len());
            if at == members.len() {
                members.push((name.clone(), Json::Null));
            }
            match change {
                Json::Null => drop(members.remove(at)),
                _ => members[at].1.merge(change),
            }
        }
        *self = Json::Object(members);
    }
}

/// Rust's debug format is JSON for the strings and floats that are generated.
impl Display for Json {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Json::Null => f.write_str("null"),
            Json::Bool(truth) => write!(f, "{truth}"),
            Json::Int(integer) => write!(f, "{integer}"),
            Json::Float(float) => write!(f, "{float:?}"),
            Json::Text(text) => write!(f, "{text:?}"),
            Json::Array(items) => {
                write!(f, "[{}]", Vec::from_iter(items.iter().map(Json::to_string)).join(","))
            }
            Json::Object(members) => {
                let members = members.iter().map(|(name, value)| format!("{name:?}:{value}"));
                write!(f, "{{{}}}", Vec::from_iter(members).join(","))
            }
        }
    }
}

impl Generator {
    pub(super) fn name(&mut self) -> String {
        match self.below(40) {
            0 if self.is_large => "long é".repeat(self.pick(&[40, 900])),
            0..8 => format!("member{}", self.below(400)),
            _ => self.pick(&["a", "a", "b", "b", "c", "0", "", "x.y", "é\"\\"]).to_owned(),
        }
    }

    pub(super) fn text(&mut self) -> String {
        let times = if self.is_large && self.below(30) == 0 { self.below(900) } else { 1 };
        self.pick(&["", "a", "ab", "Ab", "b", "é\"\\€"]).repeat(times)
    }

    pub(super) fn scalar(&mut self) -> Json {
        match self.below(9) {
            0 => Json::Null,
            1 | 2 => Json::Bool(self.below(2) == 0),
            3 => Json::Int(self.signed(3)),
            4 => Json::Int(self.signed(3) << self.below(40)),
            5 => Json::Float(self.signed(6) as f64 / 2.0),
            _ => Json::Text(self.text()),
        }
    }

    pub(super) fn value(&mut self, depth: usize) -> Json {
        if depth == 0 || self.below(3) == 0 { self.scalar() } else { self.container(depth) }
    }

    pub(super) fn container(&mut self, depth: usize) -> Json {
        let is_wide = self.is_large && depth > 1 && self.below(5) == 0;
        let (len, depth) =
            if is_wide { (self.below(400), self.below(2)) } else { (self.below(5), depth - 1) };
        if self.below(2) == 0 {
            return Json::Array((0..len).map(|_| self.value(depth)).collect());
        }
        let mut members: Vec<(String, Json)> = Vec::new();
        for _ in 0..len {
            let name = if is_wide { format!("member{}", self.below(400)) } else { self.name() };
            if members.iter().all(|member| member.0 != name) {
                members.push((name, self.value(depth)));
            }
        }
        Json::Object(members)
    }
}
