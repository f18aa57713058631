//! The model's commands. A reply is that of RESP3 as a tree, and `None` stands for any error.

use super::Generator;
use super::paths::{Selector, clamped, find};
use super::tree::{Json, Positions};

pub(super) const COMMANDS: [&str; 23] = [
    "get",
    "get",
    "strlen",
    "arrlen",
    "objlen",
    "objkeys",
    "arrindex",
    "set",
    "set",
    "set",
    "merge",
    "merge",
    "del",
    "del",
    "clear",
    "toggle",
    "numincrby",
    "nummultby",
    "strappend",
    "arrappend",
    "arrinsert",
    "arrpop",
    "arrtrim",
];

pub(super) struct JsonCommand {
    pub name: &'static str,
    pub path: Vec<Selector>,
    pub is_legacy: bool,
    pub args: Vec<Json>,
    /// `nx` or `xx`.
    pub option: Option<&'static str>,
}

impl Generator {
    pub(super) fn command(&mut self, root: &Json) -> JsonCommand {
        let name = self.pick(&COMMANDS);
        let path = self.path(root, root, 4);
        let sample = find(&path, root, root).first().map_or(root, |first| root.at(first));
        let len = sample.child_count();
        let index = Json::Int(self.signed(len + 1));
        let args = match name {
            "set" | "merge" => vec![self.value(2)],
            "numincrby" | "nummultby" if self.below(3) == 0 => vec![Json::Float(-1.0)],
            "numincrby" => vec![Json::Int(self.signed(300))],
            "nummultby" => vec![Json::Int(-1)],
            "strappend" => vec![Json::Text(self.text())],
            "arrappend" => (0..self.pick(&[1, 1, 2, 30])).map(|_| self.value(1)).collect(),
            "arrinsert" => vec![index, self.value(2), self.scalar()],
            "arrindex" if len > 0 => vec![sample.at(&[self.below(len)]).clone()],
            "arrindex" => vec![self.scalar()],
            "arrpop" => vec![index],
            "arrtrim" => vec![index, Json::Int(self.signed(len + 1))],
            _ => Vec::new(),
        };
        let option =
            self.pick(&[None, None, None, Some("nx"), Some("xx")]).filter(|_| name == "set");
        JsonCommand { name, path, is_legacy: self.below(4) == 0, args, option }
    }
}

impl JsonCommand {
    /// Runs the command on a key that exists. After an error the caller discards the document.
    pub(super) fn run(&self, document: &mut Option<Json>) -> Option<Json> {
        let root = document.as_mut().unwrap();
        let found = find(&self.path, root, root);
        match self.name {
            "get" if self.is_legacy => Some(Json::Text(root.at(found.first()?).to_string())),
            "get" => Some(Json::Text(
                Json::Array(found.iter().map(|at| root.at(at).clone()).collect()).to_string(),
            )),
            "strlen" | "arrlen" | "objlen" | "objkeys" | "arrindex" => match found.first() {
                _ if !self.is_legacy => Some(listed(found.iter().map(|at| self.read(root.at(at))))),
                Some(first) => self.read(root.at(first)),
                None => self.name.starts_with("obj").then_some(Json::Null),
            },
            "set" | "merge" => self.store(root, found),
            "clear" => Some(Json::count(
                outermost(found).iter().filter(|at| clear(root.at_mut(at))).count(),
            )),
            "del" => {
                let found = outermost(found);
                for (last, parent) in found.iter().rev().filter_map(|at| at.split_last()) {
                    match root.at_mut(parent) {
                        Json::Array(items) => drop(items.remove(*last)),
                        Json::Object(members) => drop(members.remove(*last)),
                        scalar => panic!("{scalar} has no children"),
                    }
                }
                if self.path.is_empty() || (!found.is_empty() && root.child_count() == 0) {
                    *document = None;
                }
                Some(Json::count(found.len()))
            }
            _ => self.edit_all(root, &found),
        }
    }

    /// `None` for a value of another type.
    fn read(&self, value: &Json) -> Option<Json> {
        Some(match (self.name, value) {
            ("strlen", Json::Text(text)) => Json::count(text.len()),
            ("arrlen", Json::Array(_)) | ("objlen", Json::Object(_)) => {
                Json::count(value.child_count())
            }
            ("objkeys", Json::Object(members)) => {
                Json::Array(members.iter().map(|member| Json::Text(member.0.clone())).collect())
            }
            ("arrindex", Json::Array(items)) => items
                .iter()
                .position(|item| item.equals(&self.args[0], false))
                .map_or(Json::Int(-1), Json::count),
            _ => return None,
        })
    }

    fn store(&self, root: &mut Json, mut found: Vec<Positions>) -> Option<Json> {
        let value = &self.args[0];
        let is_static = self.path.iter().all(Selector::is_static);
        match (self.option, found.is_empty()) {
            (Some("xx"), true) => return Some(Json::Null),
            (Some("nx"), false) => return is_static.then_some(Json::Null),
            (_, true) => {
                let (Selector::Names(names), parents) =
                    self.path.split_last().filter(|_| is_static)?
                else {
                    return None;
                };
                match find(parents, root, root).first().map(|at| root.at_mut(at)) {
                    Some(Json::Object(members)) => members.push((names[0].clone(), value.clone())),
                    _ => return Some(Json::Null),
                }
            }
            (_, false) => found.sort(),
        }
        for at in found.iter().rev() {
            match self.name {
                "merge" => root.at_mut(at).merge(value),
                _ => root.at_mut(at).clone_from(value),
            }
        }
        Some(Json::Text("OK".to_owned()))
    }

    /// Edits the deepest matches first, and a repeated match again.
    fn edit_all(&self, root: &mut Json, found: &[Positions]) -> Option<Json> {
        let mut order = Vec::from_iter(0..found.len());
        order.sort_by_key(|number| std::cmp::Reverse(found[*number].len()));
        let mut results = vec![None; found.len()];
        for number in order {
            let value = root.at_mut(&found[number]);
            if let ("arrinsert", Json::Array(items), [Json::Int(index), ..]) =
                (self.name, &*value, &self.args[..])
                && index.abs() > items.len() as i64
            {
                return None;
            }
            results[number] = self.edit(value);
        }
        if self.is_legacy && !self.name.starts_with("num") {
            return results.into_iter().flatten().next_back();
        }
        Some(listed(results.into_iter()))
    }

    /// `None` for a value of another type.
    fn edit(&self, value: &mut Json) -> Option<Json> {
        match (self.name, &mut *value, &self.args[..]) {
            ("toggle", Json::Bool(truth), _) => {
                *truth = !*truth;
                return Some(if self.is_legacy {
                    Json::Text(truth.to_string())
                } else {
                    Json::Int((*truth).into())
                });
            }
            ("numincrby", Json::Int(left), [Json::Int(right)]) => *left += right,
            ("nummultby", Json::Int(left), [Json::Int(right)]) => *left *= right,
            ("numincrby", left, [right]) => *left = Json::Float(left.number()? + right.number()?),
            ("nummultby", left, [right]) => *left = Json::Float(left.number()? * right.number()?),
            ("strappend", Json::Text(text), [Json::Text(suffix)]) => text.push_str(suffix),
            ("arrappend", Json::Array(items), values) => items.extend_from_slice(values),
            ("arrinsert", Json::Array(items), [Json::Int(index), values @ ..]) => {
                let (before, after) = items.split_at(clamped(*index, items.len()));
                *items = [before, values, after].concat();
            }
            ("arrpop", Json::Array(items), _) if items.is_empty() => return Some(Json::Null),
            ("arrpop", Json::Array(items), [Json::Int(index)]) => {
                let at = clamped(*index, items.len()).min(items.len() - 1);
                return Some(Json::Text(items.remove(at).to_string()));
            }
            ("arrtrim", Json::Array(items), [Json::Int(start), Json::Int(stop)]) => {
                let kept = clamped(*start, items.len())..=clamped(*stop, items.len());
                *items = kept.filter_map(|at| items.get(at).cloned()).collect();
            }
            _ => return None,
        }
        Some(match value {
            Json::Text(text) => Json::count(text.len()),
            Json::Array(items) => Json::count(items.len()),
            number => number.clone(),
        })
    }
}

fn listed(results: impl Iterator<Item = Option<Json>>) -> Json {
    Json::Array(results.map(|result| result.unwrap_or(Json::Null)).collect())
}

/// The distinct matches that lie within no other, in document order.
fn outermost(found: Vec<Positions>) -> Vec<Positions> {
    let found = std::collections::BTreeSet::from_iter(found);
    found
        .iter()
        .filter(|at| (0..at.len()).all(|len| !found.contains(&at[..len])))
        .cloned()
        .collect()
}

/// Returns whether the value changed.
fn clear(value: &mut Json) -> bool {
    match value {
        Json::Array(items) if !items.is_empty() => items.clear(),
        Json::Object(members) if !members.is_empty() => members.clear(),
        _ if value.number().is_some_and(|number| number != 0.0) => *value = Json::Int(0),
        _ => return false,
    }
    true
}
