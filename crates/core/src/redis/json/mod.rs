//! JSON documents, with the replies of Redis 8 (<https://redis.io/docs/latest/develop/data-types/json/>).
//!
//! A command evaluates its path on the stored records. A write collects its edits beside them, builds its reply, and only
//! then commits (`document.rs`). So a command that fails has changed nothing.
//!
//! A JSONPath gets one result for each match. A legacy path gets one result, or an error (`matches.rs`).

mod arrays;
mod document;
mod errors;
mod get;
mod inspect;
mod matches;
mod mset;
mod remove;
mod replies;
mod scalars;
mod set;

use self::scalars::Arithmetic::{Add, Multiply, Power};
use self::set::StoreMode::{Always, Merge};
use super::cause::{Cause, causes};
use super::row::access::{POP, READ, READ_UPDATE};
use super::row::{ChangeProof, Row};
use super::scripts::help;
use crate::types::CallEffect::{Edits, Prunes, Writes};
use crate::types::Level;

pub(super) use self::mset::MSET_CHECK_ROW;

causes! {
    JSON_SET = 120, [("json.set", b'd')], Del;
    JSON_MSET = 121, [("json.mset", b'd')], Del;
    JSON_MERGE = 122, [("json.merge", b'd')], Del;
    JSON_DEL = 123, [("json.del", b'd')], Same;
    JSON_CLEAR = 124, [("json.clear", b'd')], Del;
    JSON_TOGGLE = 125, [("json.toggle", b'd')], Del;
    JSON_NUMINCRBY = 126, [("json.numincrby", b'd')], Del;
    JSON_NUMMULTBY = 127, [("json.nummultby", b'd')], Del;
    JSON_NUMPOWBY = 128, [("json.numpowby", b'd')], Del;
    JSON_STRAPPEND = 129, [("json.strappend", b'd')], Del;
    JSON_ARRAPPEND = 130, [("json.arrappend", b'd')], Del;
    JSON_ARRINSERT = 131, [("json.arrinsert", b'd')], Del;
    JSON_ARRPOP = 132, [("json.arrpop", b'd')], Del;
    JSON_ARRTRIM = 133, [("json.arrtrim", b'd')], Del;
}

/// A filter in a path can test any value, so every row needs the right to read its key.
#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::write("json.set", -4, 700, Level::FOUR, |db, keys, args| set::store(db, &keys[0], args, Always))
        .flags(&["write", "denyoom"]).key(&[READ_UPDATE])
        .about("json", "Store a JSON document, or values in it")
        .effect(Writes).cause(Cause::JSON_SET).proof(ChangeProof::Status)
        .note("All JSON commands follow Redis 8, with [these differences](modules.md#differences-from-redisjson)."),
    Row::write("json.mset", -4, 701, Level::FOUR, mset::mset).flags(&["write", "denyoom"]).keys(1, -1, 3, &[READ_UPDATE])
        .about("json", "Store values in several JSON documents")
        .effect(Writes).cause(Cause::JSON_MSET).key_batches(mset::mset_by_keys),
    Row::write("json.merge", -4, 702, Level::FOUR, |db, keys, args| set::store(db, &keys[0], args, Merge))
        .flags(&["write", "denyoom"]).key(&[READ_UPDATE])
        .about("json", "Apply a merge patch to JSON values")
        .effect(Writes).cause(Cause::JSON_MERGE).proof(ChangeProof::Status),
    Row::write("json.del", -2, 703, Level::FOUR, remove::del).flags(&["write"]).key(&[POP])
        .about("json", "Remove JSON values")
        .effect(Prunes).cause(Cause::JSON_DEL).proof(ChangeProof::Positive),
    Row::write("json.forget", -2, 704, Level::FOUR, remove::del).flags(&["write"]).key(&[POP])
        .about("json", "Remove JSON values, as JSON.DEL does")
        .effect(Prunes).cause(Cause::JSON_DEL).proof(ChangeProof::Positive),
    Row::write("json.clear", -2, 705, Level::FOUR, remove::clear).flags(&["write"]).key(&[POP])
        .about("json", "Empty JSON arrays and objects, and set numbers to 0")
        .effect(Prunes).cause(Cause::JSON_CLEAR).proof(ChangeProof::Positive),
    Row::write("json.toggle", 3, 706, Level::FOUR, scalars::toggle).flags(&["write", "denyoom"]).key(&[READ_UPDATE])
        .about("json", "Negate JSON booleans")
        .effect(Edits).cause(Cause::JSON_TOGGLE),
    Row::write("json.numincrby", 4, 707, Level::FOUR, |db, keys, args| scalars::calculate(db, &keys[0], args, Add))
        .flags(&["write"]).key(&[READ_UPDATE])
        .about("json", "Add to JSON numbers")
        .effect(Edits).cause(Cause::JSON_NUMINCRBY),
    Row::write("json.nummultby", 4, 708, Level::FOUR, |db, keys, args| scalars::calculate(db, &keys[0], args, Multiply))
        .flags(&["write"]).key(&[READ_UPDATE])
        .about("json", "Multiply JSON numbers")
        .effect(Edits).cause(Cause::JSON_NUMMULTBY),
    Row::write("json.numpowby", 4, 709, Level::FOUR, |db, keys, args| scalars::calculate(db, &keys[0], args, Power))
        .flags(&["write"]).key(&[READ_UPDATE])
        .about("json", "Raise JSON numbers to a power")
        .effect(Edits).cause(Cause::JSON_NUMPOWBY),
    Row::write("json.strappend", -3, 710, Level::FOUR, scalars::strappend).flags(&["write", "denyoom"]).key(&[READ_UPDATE])
        .about("json", "Append to JSON strings")
        .effect(Edits).cause(Cause::JSON_STRAPPEND).proof(ChangeProof::Integer),
    Row::write("json.arrappend", -4, 711, Level::FOUR, arrays::arrappend).flags(&["write", "denyoom"]).key(&[READ_UPDATE])
        .about("json", "Append values to JSON arrays")
        .effect(Edits).cause(Cause::JSON_ARRAPPEND).proof(ChangeProof::Integer),
    Row::write("json.arrinsert", -5, 712, Level::FOUR, arrays::arrinsert).flags(&["write", "denyoom"]).key(&[READ_UPDATE])
        .about("json", "Insert values into JSON arrays")
        .effect(Edits).cause(Cause::JSON_ARRINSERT).proof(ChangeProof::Integer),
    Row::write("json.arrpop", -2, 713, Level::FOUR, arrays::arrpop).flags(&["write"]).key(&[POP])
        .about("json", "Remove and return an element of JSON arrays")
        .effect(Prunes).cause(Cause::JSON_ARRPOP)
        .note("The element is not [put back](../guide/job-queues.md#a-client-leaves-during-a-pop) if the client leaves."),
    Row::write("json.arrtrim", 5, 714, Level::FOUR, arrays::arrtrim).flags(&["write"]).key(&[POP])
        .about("json", "Keep only a range of JSON arrays")
        .effect(Prunes).cause(Cause::JSON_ARRTRIM).proof(ChangeProof::Integer),
    Row::read("json.get", -2, 715, Level::FOUR, get::get).flags(&["readonly"]).key(&[READ])
        .about("json", "Get JSON values as text"),
    Row::read("json.mget", -3, 716, Level::FOUR, get::mget).flags(&["readonly"]).keys(1, -2, 1, &[READ])
        .about("json", "Get one path of several JSON documents").key_batches(get::mget_by_keys),
    Row::read("json.resp", -2, 717, Level::FOUR, get::resp).flags(&["readonly"]).key(&[READ])
        .about("json", "Get JSON values as nested arrays"),
    Row::read("json.type", -2, 718, Level::FOUR, inspect::type_of).flags(&["readonly"]).key(&[READ])
        .about("json", "Get the types of JSON values"),
    Row::read("json.strlen", -2, 719, Level::FOUR, inspect::strlen).flags(&["readonly"]).key(&[READ])
        .about("json", "Get the lengths of JSON strings"),
    Row::read("json.arrlen", -2, 720, Level::FOUR, inspect::arrlen).flags(&["readonly"]).key(&[READ])
        .about("json", "Count the elements of JSON arrays"),
    Row::read("json.arrindex", -4, 721, Level::FOUR, arrays::arrindex).flags(&["readonly"]).key(&[READ])
        .about("json", "Find a value in JSON arrays"),
    Row::read("json.objlen", -2, 722, Level::FOUR, inspect::objlen).flags(&["readonly"]).key(&[READ])
        .about("json", "Count the members of JSON objects"),
    Row::read("json.objkeys", -2, 723, Level::FOUR, inspect::objkeys).flags(&["readonly"]).key(&[READ])
        .about("json", "List the member names of JSON objects"),
    Row::typed("json.debug", -2, help).categories(&[]).subcommands(DEBUG)
        .about("json", "A container for commands that describe a JSON document"),
];

#[rustfmt::skip]
const DEBUG: &[Row] = &[
    Row::typed("json.debug|help", 2, help).flags(&["loading", "stale"])
        .about("json", "List the subcommands"),
    Row::read("json.debug|memory", -3, 724, Level::FOUR, inspect::memory).flags(&["readonly"]).keys(2, 2, 1, &[READ])
        .about("json", "Get the stored sizes of JSON values")
        .note("Returns the bytes of raftcache's encoding."),
];
