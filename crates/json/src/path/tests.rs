//! Fixed cases of the dialect, and the limits. The core compares random paths with a model.

use super::error::NESTING_MAX;
use super::*;
use crate::{DEPTH_MAX, FixedBudget, Unlimited, WriteSet, records_from_text};

/// The lowest limit on the work of a request.
const WORK_BYTES: usize = 64 << 20;

/// The lowest limits of a command.
struct CommandBudget(FixedBudget, PathWork);

fn count_as_command(document: &WriteSet, path: &str) -> Result<usize, Error> {
    let work = PathWork::new(document.footprint().bytes);
    count(document, path, &CommandBudget(FixedBudget::new(WORK_BYTES), work))
}

impl Budget for CommandBudget {
    fn charge_work(&self, bytes: usize) -> Result<(), Error> {
        self.1.count(bytes)?;
        self.0.charge_work(bytes)
    }

    fn charge_scratch(&self, bytes: usize) -> Result<(), Error> {
        self.0.charge_scratch(bytes)
    }

    fn begin_search(&self) {
        self.1.begin();
    }
}

fn document(text: &str) -> WriteSet {
    records_from_text(text.as_bytes()).unwrap()
}

fn parsed(text: &str) -> Result<Path<'_>, Error> {
    Path::parse(text.as_bytes(), &Unlimited)
}

fn count(document: &WriteSet, path: &str, budget: &dyn Budget) -> Result<usize, Error> {
    Ok(Path::parse(path.as_bytes(), budget)?.select(Node::root(document, budget)?)?.len())
}

/// Each line holds a path, ` ->` and its matches.
fn check(text: &str, cases: &str) {
    let document = document(text);
    let root = Node::root(&document, &Unlimited).unwrap();
    let text_of = |node: &Node<'_>| String::from_utf8(node.to_text().unwrap()).unwrap();
    for case in cases.lines() {
        let (path, expected) = case.trim().split_once(" ->").unwrap();
        let path = parsed(path).unwrap_or_else(|error| panic!("{case}: {error}"));
        let selected = Vec::from_iter(path.select(root).unwrap().iter().map(text_of));
        assert_eq!(selected.join(" "), expected.trim(), "{case}");
        assert_eq!(path.first(root).unwrap().as_ref().map(text_of).as_ref(), selected.first());
        let located = path.locate(root).unwrap();
        let located =
            located.iter().map(|found| text_of(&root.at(&found.location).unwrap().unwrap()));
        assert_eq!(Vec::from_iter(located), selected, "{case}");
    }
}

#[test]
fn names_in_both_syntaxes() {
    check(
        r#"{"a":{"b":[1]},"x-y:z/#":2,"$ref":3,"7":4,"a b.c":5,"'\"\\":6,"":7,"größe":8}"#,
        r#"$.a.b[0] -> 1
        a.b[0] -> 1
        .a.["b"].[ 0 ] -> 1
        ['a'] . b -> [1]
        ..b -> [1]
        $.x-y:z/# -> 2
        $ref -> 3
        $.7 -> 4
        $[7] ->
        $.a.b.0 ->
        $["a b.c"] -> 5
        $['\'"\\', "'\"\\"] -> 6 6
        $['', 'none', "7"] -> 7 4
        $.größe -> 8"#,
    );
}

#[test]
fn indexes_and_slices() {
    check(
        "[0,1,2,3,4]",
        "$[-1,0,0,5] -> 4 0 0
        $[-9] -> 0
        $[99999999999999999999] ->
        $[-99999999999999999999:2] -> 0 1
        $[:] -> 0 1 2 3 4
        $[1::2] -> 1 3
        $[-2::] -> 3 4
        $[:-3] -> 0 1
        $[3:1] ->
        $[1:9:99999999999999999999] -> 1",
    );
}

#[test]
fn recursion_lists_the_children_of_a_value_before_their_descendants() {
    check(
        r#"{"x":{"y":{"a":1},"a":2},"a":[3]}"#,
        r#"$..a -> [3] 2 1
        $.x..* -> {"a":1} 2 1
        $..*..a -> 2 1 1
        $..[0] -> 3
        $..[?@>0] -> 2 1 3"#,
    );
}

#[test]
fn filters() {
    check(
        r#"{"max":2,"re":"^b","u":[1,2.0],"l":[{"n":1,"s":"ab","t":[1,2],"f":false},{"n":2.0,"s":"b.","t":[3]},{"n":3,"f":null}]}"#,
        r#"$.l[?(@.n == 2)].n -> 2.0
        $.l[?(@.n >= $.max)].n -> 2.0 3
        $.l[?(1.5 > @n)].n -> 1
        $.l[?(@.f)].n -> 1 3
        $.l[?(@.f == null)].n -> 3
        $.l[?(@.f < true)].n -> 1
        $.l[?(@.s != 'ab')].n -> 2.0 3
        $.l[?(@.s > "b")].n -> 2.0
        $.l[?(@.s > 0 || @.x == @.y || @.t <= @.t || false)] ->
        $.l[?(@.n == 3 || @.n == 1 && @.s)].n -> 1 3
        $.l[?((@.n == 3 || @.n == 1) && @.s)].n -> 1
        $.l[?(@.t == $.u)].n -> 1
        $.l[?(@.t[*] == 2)].n -> 1
        $.l[?(@.t[*] != 2)].n -> 2.0 3
        $.l[?(@.n == $.u[*])].n -> 1 2.0
        $.l[?(@.t[?(@ > $.max)])].n -> 2.0
        $.l[?(@.s =~ "(?i)B$")].n -> 1
        $.l[?(@.s =~ "\\.")].n -> 2.0
        $.l[?(@.s =~ $.re)].n -> 2.0
        $.l[?(@.n =~ "1" || "b" =~ $.re)] ->
        $[?(@ == 2)] -> 2
        $.max[?(@ == 2)] ->"#,
    );
}

#[test]
fn a_syntax_error_has_its_position() {
    // The error is at the `¦`.
    let cases = r"¦;$.¦;$..¦;$..¦.a;a ¦b;$[¦];$[¦a];$[0¦1];$[0,¦'a'];$[::¦0];$[::¦-1];$['é¦;$['¦\é'];$[?(@.a¦=1)];$[?(@ ¦in [1])];$[?(¦!@.a)];$[?@>1.¦];$.a.length¦()";
    for case in cases.split(';') {
        let error = parsed(&case.replace('¦', "")).err();
        let Some(Error::Path(PathError::Syntax { position, .. })) = error else { panic!("{case}") };
        assert_eq!(case.find('¦'), Some(position as usize), "{case}");
    }
    assert_eq!(Path::parse(b"$.\xff", &Unlimited).err(), Some(PathError::NotUtf8.into()));
}

#[test]
fn a_legacy_path_is_quoted_as_jsonpath() {
    for (text, expected) in
        [(".", "$"), ("$", "$"), (".a", "$.a"), ("[0]", "$.[0]"), ("$a", "$.$a"), ("$[0]", "$[0]")]
    {
        assert_eq!(normalized(text.as_bytes()), expected);
        assert_eq!(parsed(text).unwrap().is_legacy(), text != expected);
        assert_eq!(parsed(text).unwrap().is_root(), expected == "$");
    }
}

#[test]
fn a_plain_path_stays_inline() {
    let document = document(r#"{"a":[0,{"b":1}]}"#);
    let root = Node::root(&document, &Unlimited).unwrap();
    let path = parsed("$.a[1]['b']").unwrap();
    assert!(path.is_static() && !path.segments.spilled() && !path.select(root).unwrap().spilled());
    assert!(matches!(path.segments[2], Segment::Child(Key::Name(std::borrow::Cow::Borrowed(_)))));
    assert_eq!(path.last_name(), Some("b"));
    assert_eq!(path.locate_parents(root).unwrap()[0].location.steps(), [0, 1]);
    assert!(size_of::<Node<'_>>() <= NODE_BYTES && size_of::<Match<'_>>() <= MATCH_BYTES);
}

fn deepest() -> WriteSet {
    document(&format!("{}1{}", "[".repeat(DEPTH_MAX - 1), "]".repeat(DEPTH_MAX - 1)))
}

#[test]
fn the_deepest_paths_fit_half_of_a_default_stack() {
    let test = || {
        let run = |path: String| count_as_command(&deepest(), &path);
        let nested = |open: &str, depth| format!("${}{}", open.repeat(depth), "]".repeat(depth));
        assert_eq!(run(nested("[?@", NESTING_MAX)), Ok(1));
        assert_eq!(run(nested("[?@", NESTING_MAX + 1)), Err(PathError::Nesting.into()));
        assert_eq!(run(format!("$[?{}", "(".repeat(100_000))), Err(PathError::Nesting.into()));
        assert_eq!(
            run(nested("..*..*..*..*..*[?false||@&&@==$", NESTING_MAX)),
            Err(PathError::Descent.into())
        );
        assert_eq!(run(format!("$[?@{}]", "&&@".repeat(20_000))), Ok(1));
        assert_eq!(run("$..[?(@ == 1 && $..[?(@ == 1 && $ == $)])]".to_owned()), Ok(1));
    };
    std::thread::Builder::new().stack_size(1 << 20).spawn(test).unwrap().join().unwrap();
}

#[test]
fn paths_that_multiply_work_exhaust_the_budget() {
    for path in [
        "$..*..*..*".to_owned(),
        "$..*..*..*..*..none".to_owned(),
        format!("${}.none", "[0,0]".repeat(60)),
        format!("$..[{}9]", "9,".repeat(2_000)),
        format!("$[?@{}]", "||@".repeat(10_000)),
        "$..[?@..[?@..[?@..[?@.none]]]]".to_owned(),
        "$..*..[?$ != $]".to_owned(),
    ] {
        assert_eq!(
            count(&deepest(), &path, &FixedBudget::new(1 << 20)),
            Err(Error::OverBudget),
            "{path}"
        );
    }
}

#[test]
fn the_work_of_a_path_is_bounded_by_its_document() {
    let run = |document, path: &str| count_as_command(&document, path);
    let too_much = Err(PathError::Work.into());
    assert_eq!(run(deepest(), "$..*..*..*..*..*..*..none"), too_much);
    let letters = document(&format!(r#"["{}"]"#, "a".repeat(20_000)));
    assert_eq!(run(letters, "$[?@ =~ '(a?){5000}b']"), too_much);

    let work = PathWork::new(20_000);
    assert_eq!(work.count(usize::MAX), Ok(()));
    work.begin();
    work.add_bytes(100);
    assert_eq!(work.count((32 << 20) + 512 * 20_100), Ok(()));
    assert_eq!(work.count(1), Err(PathError::Work.into()));
}

/// INV-8: work that a path does not count would end only at the request's far higher limit.
#[test]
fn seeks_and_lookups_count_against_the_limit_of_the_document() {
    let zeros = format!("[{}0]", "0,".repeat(1_399));
    let members = Vec::from_iter((0..300).map(|number| format!(r#""{number:x}":0"#)));
    let members = format!("{{{}}}", members.join(","));
    let long_name = format!(".{}", "n".repeat(20_000));
    // Each selector is applied 40,000 times.
    let repeat = format!("[{}0]", "0,".repeat(199)).repeat(2);
    for (value, selector) in [
        (&zeros, "[1399:].x"),
        (&zeros, "[::1399].x"),
        (&zeros, "[1399].x"),
        (&zeros, &long_name[..]),
        (&members, ".none"),
    ] {
        let document = document(&format!("[[{value}]]"));
        let result = count_as_command(&document, &format!("${repeat}{selector}"));
        assert_eq!(result, Err(PathError::Work.into()), "{selector:.20}");
    }
}

/// Work and memory together fit the limit on work.
#[test]
fn ordinary_paths_fit_the_default_budget_in_ten_megabytes() {
    let items = (0..100_000).map(|id| {
        format!(r#"{{"id":{id},"name":"Item {id}","price":{},"tags":["new","sale"],"note":"made of steel and oak wood"}}"#, id % 100)
    });
    let text = format!(r#"{{"max":10,"items":[{}]}}"#, Vec::from_iter(items).join(","));
    assert!(text.len() > 10_000_000);
    let document = document(&text);
    for (path, expected) in [
        ("$..name", 100_000),
        ("$.items[::1000].id", 100),
        ("$..[?(@.id == 7)]", 1),
        ("$.items[?(@.price < $.max && @.tags[*] == 'sale')].id", 10_000),
        (r"$.items[?(@.name =~ '(?i)^item 9\\d+7$')]", 1_110),
        ("$.items[?(@.note =~ '(?i)aluminium')]", 0),
    ] {
        assert_eq!(count_as_command(&document, path), Ok(expected), "{path}");
    }
}

/// INV-3: replicas of different builds must refuse the same requests.
#[test]
fn charges_are_fixed() {
    let document = document(r#"{"max":2,"a":[{"n":1,"s":"Café 1"},{"n":3,"s":"tea"}]}"#);
    let paths = [
        "$.a[0].n",
        "$..*",
        "$.a[::2]['n','s']",
        "$.a[?(@.n < $.max)]",
        r"$..[?(@ =~ '(?i)c\\w+\\b')]",
    ];
    let spent = paths.map(|path| {
        let budget = FixedBudget::new(WORK_BYTES);
        count(&document, path, &budget).unwrap();
        budget.spent()
    });
    assert_eq!(spent, [72, 840, 340, 1_082, 127_631]);
}
