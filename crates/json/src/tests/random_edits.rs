//! Batches of random edits, against a plain tree.

use proptest::prelude::{ProptestConfig, any, proptest};

use super::*;

#[derive(Clone)]
enum Plain {
    Null,
    Int(usize),
    Text(String),
    Array(Vec<Plain>),
    Object(Vec<(String, Plain)>),
}

/// An `Edit` that owns its operands.
enum OwnedEdit {
    Simple(Edit<'static>),
    Replace(Value),
    Merge(Value),
    SetMember(String, Value),
    Insert(usize, Vec<Value>),
    Append(String),
}

impl OwnedEdit {
    fn borrowed(&self) -> Edit<'_> {
        match self {
            OwnedEdit::Simple(edit) => *edit,
            OwnedEdit::Replace(value) => Edit::Replace(value),
            OwnedEdit::Merge(value) => Edit::Merge(value),
            OwnedEdit::SetMember(name, value) => Edit::SetMember(name, value),
            OwnedEdit::Insert(index, values) => Edit::Insert(*index, values),
            OwnedEdit::Append(text) => Edit::AppendString(text),
        }
    }
}

fn name(n: usize) -> String {
    let padding = match n % 97 {
        5 => 2000,
        6 => 1533,
        7 => 130,
        _ => 0,
    };
    format!("{}{n}", "n".repeat(padding))
}

fn random_text(dice: &mut Dice, bytes: usize) -> String {
    let unit = ["a", "é", "b😀"][dice.below(3)];
    unit.repeat(bytes / unit.len())
}

impl Plain {
    /// A value of roughly `bytes` at most.
    fn random(dice: &mut Dice, bytes: usize) -> Plain {
        let len = dice.pick(&[2, 5, 40, 300, 1000]).min(bytes / 12);
        let child = |dice: &mut Dice| {
            let bytes = dice.below(2 * bytes / len);
            Plain::random(dice, bytes)
        };
        match if bytes < 300 { dice.below(6) } else { 2 + dice.below(4) } {
            0 => Plain::Null,
            1 => Plain::Int(dice.below(100_000)),
            2 | 3 => Plain::Text(random_text(dice, bytes)),
            4 => Plain::Array((0..len).map(|_| child(dice)).collect()),
            _ => Plain::Object(
                (0..len).map(|n| (name(8 + 2 * n + dice.below(2)), child(dice))).collect(),
            ),
        }
    }

    fn text(&self) -> String {
        match self {
            Plain::Null => "null".into(),
            Plain::Int(n) => n.to_string(),
            Plain::Text(text) => format!("\"{text}\""),
            Plain::Array(elements) => array_text(elements.len(), |n| elements[n].text()),
            Plain::Object(members) => {
                let members =
                    members.iter().map(|(name, value)| format!("\"{name}\":{}", value.text()));
                format!("{{{}}}", members.collect::<Vec<_>>().join(","))
            }
        }
    }

    fn merge(&mut self, patch: Plain) {
        let Plain::Object(patch) = patch else {
            *self = patch;
            return;
        };
        let mut members =
            if let Plain::Object(members) = self { std::mem::take(members) } else { Vec::new() };
        for (name, value) in patch {
            match value {
                Plain::Null => members.retain(|member| member.0 != name),
                value => member_mut(&mut members, &name).merge(value),
            }
        }
        *self = Plain::Object(members);
    }

    /// Makes one random edit of this value.
    fn edit(&mut self, dice: &mut Dice, is_root: bool) -> OwnedEdit {
        let bytes = dice.pick(&[0, 10, 10, 40, 200, 1536, if is_root { 9000 } else { 2000 }]);
        let new = Plain::random(dice, bytes);
        let packed = value(&new.text());
        match (dice.below(if is_root { 4 } else { 7 }), &mut *self) {
            (0..4, Plain::Text(text)) => {
                let suffix = random_text(dice, bytes);
                text.push_str(&suffix);
                OwnedEdit::Append(suffix)
            }
            (0..2, Plain::Array(elements)) => {
                let index = dice.below(elements.len() + 1);
                let index = dice.pick(&[0, index, elements.len()]);
                let count = dice.pick(&[1, 1, 6]);
                elements.splice(index..index, vec![new; count]);
                OwnedEdit::Insert(index, vec![packed; count])
            }
            (2, Plain::Array(elements)) => {
                let start = dice.below(elements.len() + 1);
                let end = start + dice.pick(&[0, 1, 30, 500]);
                elements.drain(start..end.min(elements.len()));
                OwnedEdit::Simple(Edit::RemoveRange(start, end))
            }
            (3, Plain::Array(elements)) => {
                let start = dice.below(20);
                let end = elements.len().saturating_sub(dice.below(20));
                *elements = elements.get(start..end).unwrap_or_default().to_vec();
                OwnedEdit::Simple(Edit::KeepRange(start, end))
            }
            (4, Plain::Array(elements)) => {
                elements.clear();
                OwnedEdit::Simple(Edit::Clear)
            }
            (choice @ 0..4, Plain::Object(members))
                if choice == 0 || !matches!(new, Plain::Object(_)) =>
            {
                let name = name(dice.below(2 * members.len() + 10));
                *member_mut(members, &name) = new;
                OwnedEdit::SetMember(name, packed)
            }
            (0..6, _) => {
                self.merge(new);
                OwnedEdit::Merge(packed)
            }
            _ => {
                *self = new;
                OwnedEdit::Replace(packed)
            }
        }
    }

    /// Edits or removes some descendants, and then perhaps edits this value.
    fn edit_all(
        &mut self,
        dice: &mut Dice,
        location: &Location,
        edits: &mut Vec<(Location, OwnedEdit)>,
    ) {
        let edited = dice.pick(&[0, 1, 1, if location.is_root() { 12 } else { 2 }]);
        let removed_percent = dice.pick(&[0, 0, 0, 0, 0, 0, 1, 1, 20, 90]);
        let mut position = 0;
        let mut keeps = |child: &mut Plain, len: usize| {
            let location = location.child(position);
            position += 1;
            if dice.below(len) < edited {
                child.edit_all(dice, &location, edits);
            }
            let is_removed = dice.below(100) < removed_percent;
            edits.extend(is_removed.then_some((location, OwnedEdit::Simple(Edit::Remove))));
            !is_removed
        };
        match self {
            Plain::Array(elements) => {
                let len = elements.len();
                elements.retain_mut(|element| keeps(element, len));
            }
            Plain::Object(members) => {
                let len = members.len();
                members.retain_mut(|member| keeps(&mut member.1, len));
            }
            _ => {}
        }
        for _ in 0..dice.below(3) {
            edits.push((location.clone(), self.edit(dice, location.is_root())));
        }
    }

    /// Follows a random path by look-ups.
    fn assert_found(&self, dice: &mut Dice, node: Node<'_>) {
        let position = dice.below(node.len().max(1));
        let (child, found) = match self {
            Plain::Array(elements) if !elements.is_empty() => {
                (&elements[position], node.element(position))
            }
            Plain::Object(members) if !members.is_empty() => {
                assert_eq!(node.members(position).next().unwrap().unwrap().0, members[position].0);
                (&members[position].1, node.member(&members[position].0))
            }
            _ => return assert!(node.equals(&value(&self.text()).node(&Unlimited)).unwrap()),
        };
        let found = found.unwrap().unwrap();
        assert_eq!(found.position(), position);
        child.assert_found(dice, found);
    }
}

fn member_mut<'m>(members: &'m mut Vec<(String, Plain)>, name: &str) -> &'m mut Plain {
    let position = members.iter().position(|member| member.0 == name).unwrap_or(members.len());
    if position == members.len() {
        members.push((name.into(), Plain::Null));
    }
    &mut members[position].1
}

/// Returns the first height.
fn run(dice: &mut Dice, mut plain: Plain) -> u8 {
    let mut records = document(&plain.text());
    let first_height = height(&records);
    for _ in 0..10 {
        let mut editor = Editor::new(&records, &Unlimited);
        for _ in 0..=dice.below(3) {
            let mut owned = Vec::new();
            plain.edit_all(dice, &Location::root(), &mut owned);
            let mut edits: Vec<_> =
                owned.iter().map(|(at, edit)| (at.clone(), edit.borrowed())).collect();
            editor.apply(&mut edits).unwrap();
            (0..3).for_each(|_| plain.assert_found(dice, editor.root().unwrap()));
        }
        let writes = editor.finish();
        assert!(writes.iter().all(|(key, record)| record.is_some() || records.contains_key(key)));
        writes.apply_to(&mut records);
        assert!(checked_text(&records) == plain.text());
    }
    first_height
}

proptest! {
    // A smaller seed is no simpler case.
    #![proptest_config(ProptestConfig { max_shrink_iters: 0, ..ProptestConfig::with_cases(16) })]

    #[test]
    fn nested_documents_follow_the_plain_tree(seed in any::<u64>()) {
        let dice = &mut Dice(seed);
        let bytes = dice.pick(&[100, 1500, 30_000]);
        let plain = Plain::random(dice, bytes);
        run(dice, plain);
    }

    #[test]
    fn high_trees_follow_the_plain_tree(seed in any::<u64>()) {
        let dice = &mut Dice(seed);
        let children = (0..3000).map(|n| Plain::Text(format!("{n:0width$}", width = dice.below(120))));
        let plain = match seed % 2 {
            0 => Plain::Array(children.collect()),
            _ => Plain::Object((0..).map(name).zip(children).collect()),
        };
        assert!(run(dice, plain) >= 2);
    }
}
