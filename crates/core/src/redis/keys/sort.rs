//! `SORT` and `SORT_RO` (<https://redis.io/docs/latest/commands/sort/>).
//!
//! A sort that only reads its source is one read call. Patterns name keys of any shard, so a sort with patterns or a
//! destination runs as a script does: it reads the source, then the named keys, and logs only the list to store.

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;

use crate::collection::{Collection, CollectionRef, ElementIter, elements_bytes};
use crate::redis::call::{Db, View, wrong_type};
use crate::redis::cause::{Cause, causes};
use crate::redis::elements::{aggregate, number, total_bytes};
use crate::redis::parse::{c_string, is, key, parse_i64, syntax_error};
use crate::redis::plan::{Context, Plan};
use crate::redis::row::access::{OVERWRITE, READ};
use crate::redis::row::{Row, StoreOption};
use crate::redis::scripts;
use crate::types::double::parse_double;
use crate::types::limits::REPLY_ELEMENT_BYTES;
use crate::types::{CallEffect, CollectionType, FlatBuilder, FlatShape, Level, RespValue};

causes! {
    SORTSTORE = 110, [("sortstore", b'l')], Del;
}

const CATEGORIES: &[&str] = &["@set", "@sortedset", "@list", "@dangerous"];
const STORE: StoreOption = StoreOption {
    options_at: 2,
    keywords: &["store"],
    skipped: &[("limit", 2), ("by", 1), ("get", 1)],
};

#[rustfmt::skip]
pub(in crate::redis) const ROWS: &[Row] = &[
    Row::typed("sort", -2, plan).flags(&["write", "denyoom", "movablekeys"]).source_and_store(&STORE)
        .about("generic", "Return or store the elements of a collection in order").categories(CATEGORIES)
        .note("`ALPHA` compares bytes, as Redis does in the `C` locale. With `GET`, `STORE` or a `BY` pattern, it runs \
            atomically over all shards, within the [limits of a script](scripts.md)."),
    Row::typed("sort_ro", -2, plan).flags(&["readonly", "movablekeys"]).key(&[READ])
        .about("generic", "Return the elements of a collection in order").categories(CATEGORIES)
        .note("As `SORT`. With patterns it goes through the leaders' logs, even after `READONLY`."),
];

/// The calls that a sort is made of. No client can name them.
#[rustfmt::skip]
pub(in crate::redis) static STEPS: [Row; 2] = [
    Row::read("sort", -3, 650, Level::THREE, read_source).flags(&["readonly"]).key(&[READ]),
    Row::write("sort", -2, 651, Level::THREE, store).flags(&["write", "denyoom"]).key(&[OVERWRITE])
        .effect(CallEffect::Adds).cause(Cause::SORTSTORE),
];

/// Look-ups that travel to their shards together.
const LOOKUPS_PER_ROUND: usize = 8 * 1024;

/// What a sort with patterns needs from its request.
pub(crate) trait SortHost {
    /// Runs a plan of one step, and returns its reply.
    ///
    /// # Errors
    /// The request has ended. The sort must return this error.
    fn run_plan(&mut self, plan: Plan) -> Result<RespValue, RespValue>;

    /// The string of each stored key, or this field of its hash; `None` if that is absent or the key has another type.
    ///
    /// # Errors
    /// The request has ended. The sort must return this error.
    fn look_up(
        &mut self,
        keys: Vec<Bytes>,
        field: Option<&[u8]>,
    ) -> Result<Vec<Option<Bytes>>, RespValue>;

    /// Counts memory that the sort keeps until it ends.
    ///
    /// # Errors
    /// The request has ended. The sort must return this error.
    fn charge_memory(&mut self, bytes: usize) -> Result<(), RespValue>;
}

/// The argument of `BY` or `GET`.
#[derive(Clone, Copy)]
enum SortPattern<'a> {
    /// `#`.
    Element,
    /// It has no `*`.
    Nothing,
    Key {
        before: &'a [u8],
        after: &'a [u8],
        field: Option<&'a [u8]>,
    },
}

impl<'a> SortPattern<'a> {
    fn parse(arg: &'a [u8]) -> Self {
        let Some(star) = c_string(arg).iter().position(|byte| *byte == b'*') else {
            return if c_string(arg) == b"#" { Self::Element } else { Self::Nothing };
        };
        let (before, rest) = (&arg[..star], &arg[star + 1..]);
        // An arrow at the end belongs to the key.
        match c_string(rest).windows(3).position(|bytes| bytes.starts_with(b"->")) {
            Some(at) => Self::Key { before, after: &rest[..at], field: Some(&rest[at + 2..]) },
            None => Self::Key { before, after: rest, field: None },
        }
    }

    /// The value for each element; `None` if its key is absent or has another type.
    fn look_up(
        self,
        elements: &[Bytes],
        host: &mut dyn SortHost,
        context: &Context<'_>,
    ) -> Result<Vec<Option<Bytes>>, RespValue> {
        host.charge_memory(size_of_val(elements))?;
        let (before, after, field) = match self {
            Self::Element => return Ok(elements.iter().cloned().map(Some).collect()),
            Self::Nothing => return Ok(vec![None; elements.len()]),
            Self::Key { before, after, field } => (before, after, field),
        };
        let names_key =
            |element: &Bytes| before.len() + element.len() + after.len() <= context.limits.key_max;
        // Each look-up hashes the field.
        host.charge_memory(elements.len().saturating_mul(field.map_or(0, <[u8]>::len)))?;
        let mut values = Vec::with_capacity(elements.len());
        for round in elements.chunks(LOOKUPS_PER_ROUND) {
            let names = round.iter().filter(|element| names_key(element));
            let keys = names.map(|element| {
                context.database.stored_key([before, &element[..], after].concat().into())
            });
            let found = host.look_up(keys.collect(), field)?;
            host.charge_memory(found.iter().flatten().map(Bytes::len).sum())?;
            let mut found = found.into_iter();
            values.extend(
                round.iter().map(|element| if names_key(element) { found.next()? } else { None }),
            );
        }
        Ok(values)
    }
}

/// Who sorts.
#[derive(Clone, Copy)]
pub(crate) struct SortCaller {
    pub(crate) may_read_all_keys: bool,
    pub(crate) is_lua: bool,
}

#[derive(Default)]
struct SortOptions<'a> {
    is_descending: bool,
    is_alpha: bool,
    /// Some `BY` has no `*`.
    keeps_order: bool,
    /// `None` if the order is kept.
    by: Option<SortPattern<'a>>,
    gets: Vec<SortPattern<'a>>,
    offset: usize,
    count: Option<usize>,
    destination: Option<&'a Bytes>,
}

impl<'a> SortOptions<'a> {
    fn parse(
        mut args: &'a [Bytes],
        may_store: bool,
        may_read_all_keys: bool,
    ) -> Result<Self, RespValue> {
        let check_rights = |option: &str| match may_read_all_keys {
            true => Ok(()),
            false => Err(RespValue::error(format!(
                "ERR {option} option of SORT denied due to insufficient ACL permissions."
            ))),
        };
        let mut options = Self::default();
        while let [name, values @ ..] = args {
            args = match values {
                _ if is(name, "asc") || is(name, "desc") => {
                    options.is_descending = is(name, "desc");
                    values
                }
                _ if is(name, "alpha") => {
                    options.is_alpha = true;
                    values
                }
                [offset, count, rest @ ..] if is(name, "limit") => {
                    options.offset = parse_i64(offset)?.try_into().unwrap_or(0);
                    options.count = parse_i64(count)?.try_into().ok();
                    rest
                }
                [destination, rest @ ..] if may_store && is(name, "store") => {
                    options.destination = Some(destination);
                    rest
                }
                [pattern, rest @ ..] if is(name, "by") => {
                    match SortPattern::parse(pattern) {
                        by @ SortPattern::Key { .. } => {
                            options.by = check_rights("BY").map(|()| Some(by))?
                        }
                        SortPattern::Element | SortPattern::Nothing => options.keeps_order = true,
                    }
                    rest
                }
                [pattern, rest @ ..] if is(name, "get") => {
                    check_rights("GET")?;
                    options.gets.push(SortPattern::parse(pattern));
                    rest
                }
                _ => return Err(syntax_error()),
            };
        }
        Ok(Self { by: options.by.filter(|_| !options.keeps_order), ..options })
    }

    fn needs_only_source(&self) -> bool {
        self.by.is_none() && self.gets.is_empty() && self.destination.is_none()
    }

    /// The ranks that `LIMIT` selects among `len`.
    fn window(&self, len: usize) -> Range<usize> {
        self.offset.min(len)..self.offset.saturating_add(self.count.unwrap_or(len)).min(len)
    }

    /// The indices of the selected elements, in order. Equal numbers sort by their elements, and equal texts stay in order.
    fn order<'w>(
        &self,
        elements: &[&[u8]],
        weight: &dyn Fn(usize) -> Option<&'w [u8]>,
    ) -> Result<Vec<usize>, RespValue> {
        let score = |at| weight(at).filter(|_| !self.is_alpha).map_or(Ok(0.0), parse_weight);
        let scored = (0..elements.len()).map(|at| Ok((score(at)?, at)));
        let mut scored = scored.collect::<Result<Vec<(f64, usize)>, RespValue>>()?;
        let compare = |(score_a, a): &(f64, usize), (score_b, b): &(f64, usize)| -> Ordering {
            let order = match self.is_alpha {
                true => weight(*a).cmp(&weight(*b)),
                false => score_a.total_cmp(score_b).then_with(|| elements[*a].cmp(elements[*b])),
            };
            (if self.is_descending { order.reverse() } else { order }).then(a.cmp(b))
        };
        let window = self.window(scored.len());
        if window.end < scored.len() {
            scored.select_nth_unstable_by(window.end, compare);
        }
        scored[..window.end].sort_unstable_by(compare);
        Ok(scored[window].iter().map(|(_, at)| *at).collect())
    }
}

/// A weight may be empty or start with white space. The result is never a negative zero.
fn parse_weight(text: &[u8]) -> Result<f64, RespValue> {
    let text = c_string(text);
    let spaces = text.iter().take_while(|byte| matches!(byte, b' ' | b'\t'..=b'\r')).count();
    let number = if text.is_empty() { Some(0.0) } else { parse_double(&text[spaces..]) };
    let number = number.filter(|number| !number.is_subnormal()).map(|number| number + 0.0);
    number.ok_or_else(|| RespValue::error("ERR One or more scores can't be converted into double"))
}

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC | DESC] [ALPHA] [STORE destination]`.
fn plan(row: &'static Row, args: &[Bytes], context: &Context<'_>) -> Result<Plan, RespValue> {
    match SortOptions::parse(&args[2..], row.writes, true)?.needs_only_source() {
        true => plan_source(args, false, context),
        false => scripts::as_script(row, args, context),
    }
}

/// With `orders_sets`, a set whose order would be kept is sorted by bytes.
fn plan_source(
    args: &[Bytes],
    orders_sets: bool,
    context: &Context<'_>,
) -> Result<Plan, RespValue> {
    let mut args = args.to_vec();
    args.insert(2, Bytes::from(if orders_sets { "1" } else { "0" }));
    STEPS[0].plan(&args, context)
}

/// Returns the selected elements in order, or all elements if their weights are in other keys.
fn read_source(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let mut options = SortOptions::parse(&args[1..], true, true)?;
    let source =
        view.any_collection(&keys[0])?.unwrap_or(CollectionRef::empty(CollectionType::List));
    if let Some(list) = source.list() {
        return select(view, &options, source, |ranks| list.range(ranks));
    }
    if let Some(sorted) = source.sorted_set() {
        return select(view, &options, source, |ranks| {
            sorted.range(ranks).map(|(member, _)| member)
        });
    }
    let set = source.set().ok_or_else(wrong_type)?;
    match (options.keeps_order, args[0] == "1") {
        (true, true) => (options.keeps_order, options.is_alpha) = (false, true),
        (true, false) => options.is_descending = false,
        (false, _) => {}
    }
    select(view, &options, source, |ranks| set.range(ranks))
}

/// Scratch memory of an element that is sorted: its place, its weight and its index.
const SORTED_BYTES: usize = 32;

fn select<'a, I: ElementIter<&'a [u8]>>(
    view: &dyn View,
    options: &SortOptions<'_>,
    source: CollectionRef<'a>,
    range: impl Fn(Range<usize>) -> I,
) -> Result<RespValue, RespValue> {
    let (len, window) = (source.len(), options.window(source.len()));
    let reply =
        |elements: &mut dyn Iterator<Item = &'a [u8]>| aggregate(view, FlatShape::Array, elements);
    if options.by.is_some() {
        reply(&mut range(0..len))
    } else if options.keeps_order && options.is_descending {
        reply(&mut range(len - window.end..len - window.start).rev())
    } else if options.keeps_order {
        reply(&mut range(window))
    } else {
        view.charge_lookups(len, source.logical_bytes() as usize)?;
        view.charge_scratch(len * SORTED_BYTES)?;
        let elements = Vec::from_iter(range(0..len));
        let order = options.order(&elements, &|at| Some(elements[at]))?;
        reply(&mut order.into_iter().map(|at| elements[at]))
    }
}

/// Replaces the key by a list of the arguments.
fn store(db: &mut dyn Db, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    db.charge_lookups(args.len(), total_bytes(args))?;
    db.charge_memory(elements_bytes(CollectionType::List, args.len() as u64, 0) as usize)?;
    let mut stored = Collection::new(CollectionType::List, db.seed());
    let mut list = stored.list_mut().expect("it was created as a list");
    args.iter().for_each(|element| list.push_back(element));
    db.store(&keys[0], stored).map(|()| number(args.len()))
}

/// Runs a whole command line inside a request that sees one state of all keys.
///
/// # Errors
/// The command's error, or the host's.
pub(crate) fn run(
    (row, args): (&Row, &[Bytes]),
    caller: SortCaller,
    host: &mut dyn SortHost,
    context: &Context<'_>,
) -> Result<RespValue, RespValue> {
    let options = SortOptions::parse(&args[2..], row.writes, caller.may_read_all_keys)?;
    options.destination.map(|name| key(name, context)).transpose()?;
    let source = plan_source(args, caller.is_lua || options.destination.is_some(), context)?;
    let mut elements = strings_of(host.run_plan(source)?)?;
    host.charge_memory(size_of_val(&elements[..]) + total_bytes(&elements))?;
    if let Some(by) = options.by {
        let weights = by.look_up(&elements, host, context)?;
        let unsorted = Vec::from_iter(elements.iter().map(|element| &element[..]));
        let order = options.order(&unsorted, &|at| weights[at].as_deref())?;
        elements = order.into_iter().map(|at| elements[at].clone()).collect();
    }
    let gets = if options.gets.is_empty() { &[SortPattern::Element][..] } else { &options.gets };
    let columns = gets.iter().map(|get| get.look_up(&elements, host, context));
    let columns = columns.collect::<Result<Vec<_>, _>>()?;
    let values = (0..elements.len()).flat_map(|at| columns.iter().map(move |column| &column[at]));
    let bytes =
        values.clone().map(|value| REPLY_ELEMENT_BYTES + value.as_ref().map_or(0, Bytes::len));
    host.charge_memory(bytes.sum())?;
    if let Some(destination) = options.destination {
        let mut line = vec![args[0].clone(), destination.clone()];
        line.extend(values.map(|value| value.clone().unwrap_or_default()));
        return host.run_plan(STEPS[1].plan(&line, context)?);
    }
    let mut reply = FlatBuilder::new(FlatShape::Array);
    for value in values {
        match value {
            Some(value) => reply.bulk(value),
            None => reply.null(),
        }
    }
    Ok(reply.finish())
}

/// Any other reply is an error.
fn strings_of(reply: RespValue) -> Result<Vec<Bytes>, RespValue> {
    let string =
        |element| if let RespValue::Bulk(bytes) = element { Ok(bytes) } else { Err(element) };
    match reply.expanded() {
        RespValue::Array(elements) => elements.into_iter().map(string).collect(),
        error => Err(error),
    }
}
