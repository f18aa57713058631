//! JSON documents: paths, text, and records that arrive damaged.

use std::collections::BTreeMap;

use raftcache_json::path::{Path, normalized};
use raftcache_json::{
    Edit, Editor, Error, FixedBudget, Kind, Location, Node, RecordSource, Unlimited, Value,
    footprint_max, records_from_text, validate,
};

use super::Target;

const BUDGET_BYTES: usize = 4 << 20;
const SMALL: &str =
    r#"{"a":{"b":[1,2.5,null,{"a":true}]},"s":"Café 1","re":"^c","x y":[[],{},-1e300]}"#;

type RecordMap = BTreeMap<Vec<u8>, Vec<u8>>;

/// A document with a paged array, object and string.
fn paged_text() -> String {
    let members =
        Vec::from_iter((0..150).map(|n| format!(r#""member number {n}":[{n},"some text"]"#)))
            .join(",");
    let items = vec![SMALL; 80].join(",");
    format!(r#"{{"a":[{items}],"o":{{{members}}},"s":"{}"}}"#, "é ".repeat(1_500))
}

fn text_of(source: &dyn RecordSource) -> Vec<u8> {
    Node::root(source, &Unlimited).and_then(|root| root.to_text()).expect("a valid document")
}

/// All ways to evaluate a path agree, a legacy path means the same as its JSONPath, and each location leads to its match.
pub fn paths() -> Target {
    let sound = [
        "$",
        "a.b[-1]['a']",
        r#"$["x y",'\''][0,1]"#,
        "$..a[1:-1:2].*",
        "..b[?(@ >= 1.5 && @ != null || (@.a == true))]",
        "$.a[?@..b[?(@ == $.o.*[0])]]",
        "$[?(@ =~ $.re)]",
        r"$[?(@ =~ '(?i)^(?<n>c|[^\\d[:upper:]x-z]){1,4}\\b\\s*\\x31$')]",
    ];
    let documents =
        [SMALL, &paged_text()].map(|text| records_from_text(text.as_bytes()).expect("valid JSON"));
    Target::new(sound, move |input| {
        let Ok(path) = Path::parse(input, &FixedBudget::new(BUDGET_BYTES)) else { return false };
        let jsonpath = normalized(input);
        let jsonpath = Path::parse(jsonpath.as_bytes(), &Unlimited).expect("the same path");
        for document in &documents {
            let budget = FixedBudget::new(BUDGET_BYTES);
            let matches = match Node::root(document, &budget).and_then(|root| path.locate(root)) {
                Ok(matches) => matches,
                Err(Error::OverBudget | Error::Path(_)) => continue,
                Err(error) => panic!("{error}"),
            };
            let root = Node::root(document, &Unlimited).expect("a root");
            let nodes = jsonpath.select(root).expect("as `locate`");
            let summary =
                |node: Node<'_>| (node.kind(), node.position(), node.len(), node.as_number());
            assert_eq!(nodes.len(), matches.len());
            assert!(nodes.len() <= 1 || !path.is_static());
            assert_eq!(
                path.first(root).expect("as `locate`").map(summary),
                nodes.first().copied().map(summary)
            );
            for (found, node) in matches.iter().zip(nodes) {
                assert_eq!(
                    root.at(&found.location).expect("valid").map(summary),
                    Some(summary(node))
                );
            }
        }
        true
    })
}

/// Accepted text gives valid records within the promised size, which print as text that is stable.
pub fn texts() -> Target {
    let sound = [
        SMALL,
        &paged_text(),
        r#" {"a":1,"a":["\ud83d\ude00\n",18446744073709551615,-0.0,1E-7]} "#,
    ];
    Target::new(sound, |input| {
        let Ok(value) = Value::parse(input) else { return false };
        let records = value.to_records().expect("a parsed value can be stored");
        assert_eq!(validate(&records, records.len()), Ok(()));
        let bound = footprint_max(input.len());
        assert!(records.footprint().bytes <= bound.bytes && records.len() <= bound.records);
        let text = text_of(&records);
        assert_eq!(value.node(&Unlimited).to_text().as_ref(), Ok(&text));
        assert_eq!(text_of(&records_from_text(&text).expect("printed JSON")), text);
        true
    })
}

/// The first byte picks a record of a paged document, and the rest replaces or removes it. No read or edit panics. If the
/// document is still valid, they succeed and it stays valid.
pub fn records() -> Target {
    let mut intact = RecordMap::new();
    records_from_text(paged_text().as_bytes()).expect("valid JSON").apply_to(&mut intact);
    let sound = Vec::from_iter(
        (0..=u8::MAX).zip(intact.values()).map(|(at, record)| [&[at], &record[..]].concat()),
    );
    let patch = Value::parse(br#"{"member number 7":null,"new":{"a":1}}"#).expect("valid JSON");
    Target::new(sound, move |input| {
        let Some((at, record)) = input.split_first() else { return false };
        let key = intact.keys().cycle().nth(usize::from(*at)).expect("a record");
        let mut records = intact.clone();
        match record {
            [] => records.remove(key),
            _ => records.insert(key.clone(), record.to_vec()),
        };
        let is_valid = validate(&records, records.len()).is_ok();
        for path in [
            "$.a[3,70].s",
            "$.o['member number 99']",
            "$.a",
            "$.o",
            "$.s",
            "$..[?(@ == $.a[0].a)]",
            "$.*",
        ] {
            let result = read_and_edit(&mut records, path, &patch);
            assert!(
                !is_valid || !matches!(result, Err(Error::Damaged | Error::InvalidEdit)),
                "{path}: {result:?}"
            );
        }
        assert!(!is_valid || validate(&records, records.len()).is_ok());
        is_valid
    })
}

/// Edits the matches of a static path, and removes those of any other. The edit runs even if printing has failed.
fn read_and_edit(records: &mut RecordMap, path: &str, patch: &Value) -> Result<(), Error> {
    let budget = FixedBudget::new(BUDGET_BYTES);
    let path = Path::parse(path.as_bytes(), &budget)?;
    let mut printed = Ok(());
    let mut edits: Vec<(Location, Edit<'_>)> = Vec::new();
    for found in path.locate(Node::root(&*records, &budget)?)? {
        printed = printed.and(found.node.to_text().and(found.node.footprint()).map(drop));
        let edit = match found.node.kind() {
            _ if !path.is_static() => Edit::Remove,
            Kind::Array => Edit::Insert(found.node.len() / 2, std::slice::from_ref(patch)),
            Kind::String => Edit::AppendString("é"),
            _ => Edit::Merge(patch),
        };
        edits.push((found.location, edit));
    }
    let mut editor = Editor::new(&*records, &budget);
    editor.apply(&mut edits)?;
    editor.finish().apply_to(records);
    printed
}
