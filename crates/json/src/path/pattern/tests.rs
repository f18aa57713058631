//! Compares expressions with the `regex` crate, which Redis uses.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use regex_syntax::hir::{Class, HirKind};

use super::*;
use crate::{FixedBudget, Unlimited, Value};

fn search(
    cache: &PatternCache,
    source: &str,
    text: &str,
    budget: &dyn Budget,
) -> Result<bool, Error> {
    cache.is_match(&Value::string(source).node(budget), &Value::string(text).node(budget))
}

fn is_match(source: &str, text: &str) -> Result<bool, Error> {
    search(&PatternCache::default(), source, text, &FixedBudget::new(64 << 20))
}

#[test]
fn classes_cases_and_boundaries_know_unicode() {
    for (source, matching, other) in [
        ("(?i)müller", "Frau MÜLLER", "Muller"),
        ("(?i)^[а-я]+$", "Привет", "Privet"),
        ("(?i:σ)σ", "ςσ", "σΣ"),
        ("(?i)[^k]", "é", "\u{212a}"),
        (r"^\w+$", "José東京", "a—b"),
        (r"^\d\s\D$", "٣\u{a0}x", "3 ٣"),
        (r"\bcaf\b", "é caf—", "café"),
        (r"\b\w{4}\b", "un café", "cafés"),
        (r"[^\x00-\x{d7ff}]", "\u{e000}", "\u{d7ff}"),
    ] {
        assert_eq!(is_match(source, matching), Ok(true), "{source}");
        assert_eq!(is_match(source, other), Ok(false), "{source}");
    }
}

#[test]
fn an_invalid_expression_matches_nothing() {
    for source in ["(", "a)", "[a", "*a", "a{2,1}", "(?=a)", "(?<!b)a>", r"(a)\1", "(?ii)a", "\\"] {
        assert_eq!(is_match(source, "aa>"), Ok(false), "{source}");
    }
}

#[test]
fn an_unsupported_expression_is_an_error() {
    for source in
        [r"\pL", r"[\P{Greek}]", "[a[b]]", "[a&&b]", "(?x)a", "(?-u)a", r"\bcafé\b", "a++++"]
    {
        let result = is_match(source, "café");
        assert!(matches!(result, Err(Error::Path(PathError::PatternUnsupported(_)))), "{source}");
    }
}

#[test]
fn size_nesting_and_work_are_limited() {
    for source in ["((a{99}){99}){99}", "(){4000000000}", "a{0,40000}"] {
        assert_eq!(is_match(source, "a"), Err(PathError::PatternSize.into()), "{source}");
    }
    let nested = |depth| format!("{}a{}", "(b|c?".repeat(depth), ")+++".repeat(depth));
    assert_eq!(is_match(&nested(PATTERN_NESTING_MAX), "a"), Ok(true));
    assert_eq!(
        is_match(&nested(PATTERN_NESTING_MAX + 1), "a"),
        Err(PathError::PatternNesting.into())
    );
    assert_eq!(is_match(r"\w{30000}", "a"), Err(Error::OverBudget));
    let text = "a".repeat(20_000);
    assert_eq!(is_match("a{9000}b", &text), Err(Error::OverBudget));
    assert_eq!(is_match(&format!("{}b", &text[..9000]), &text), Err(Error::OverBudget));
    assert_eq!(is_match("(a+)+b", &text), Ok(false));
}

#[test]
fn an_expression_is_compiled_once() {
    let cache = PatternCache::default();
    assert_eq!(search(&cache, "a+", "a", &FixedBudget::new(200)), Err(Error::OverBudget));
    assert_eq!(search(&cache, "a+", "a", &Unlimited), Ok(true));
    assert_eq!(search(&cache, "a+", "a", &FixedBudget::new(200)), Ok(true));
}

#[test]
fn the_tables_are_those_of_unicode_16() {
    let mut sources = [r"\w", r"\d", r"\s"].map(str::to_owned).to_vec();
    // An odd width separates the members of alternating pairs.
    let blocks = (0..0x2e00).step_by(7).map(|first| (first, first + 6));
    let blocks =
        blocks.chain([(0x2e00, 0xa7ab), (0xa7ac, 0xff30), (0xff31, 0x10410), (0x10411, 0x1e910)]);
    sources.extend(blocks.map(|(first, last)| format!(r"(?i)[\x{{{first:x}}}-\x{{{last:x}}}]")));
    for source in sources {
        let parsed = regex_syntax::parse(&source).unwrap();
        let HirKind::Class(Class::Unicode(class)) = parsed.kind() else { panic!("{source}") };
        let expected: Vec<(u32, u32)> =
            class.iter().map(|range| (range.start().into(), range.end().into())).collect();
        assert_eq!(
            translate(&source, &Unlimited).unwrap().unwrap().sets[0].ranges(),
            expected,
            "{source}"
        );
    }
}

const TOKENS: &str = r"a a b K k é É ß 1 - . . ^ $ | * + ? {2} {0,2} {1,} ( ) (a|é) (?i) (?i) (?-i) (?i:é) (?s) (?m) [ [^ ] ] [a-k] [^é] [--a] []a] [\d-] [[:^lower:]] \w \W \d \s \S \b \B \< \b{end} \x41 \u{e9} \. \n \ & ~ :";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    #[test]
    fn a_result_is_that_of_the_regex_crate(
        tokens in vec(select(Vec::from_iter(TOKENS.split(' '))), 1..6),
        texts in vec("[aabAkK\u{212a}éÉßẞ1٣ \n\u{a0}—.\\]-]{0,5}", 24),
    ) {
        let source = tokens.concat();
        let oracle = regex::Regex::new(&source);
        let cache = PatternCache::default();
        for text in texts {
            let result = search(&cache, &source, &text, &Unlimited);
            if !matches!(result, Err(Error::Path(PathError::PatternUnsupported(_)))) {
                let expected = oracle.as_ref().is_ok_and(|oracle| oracle.find(&text).is_some());
                prop_assert_eq!(result, Ok(expected), "{} in {:?}", source, text);
            }
        }
    }
}
