//! Geospatial indexes: sorted sets whose scores encode points. The rows, and the commands on single members.

mod area;
mod location;
mod query;
mod search;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use self::location::{GeoPoint, distance_text};
use self::query::SearchSyntax::{Radius, RadiusByMember, Search};
use super::call::{Db, View};
use super::cause::{Cause, causes};
use super::elements::optional;
use super::parse::{is, syntax_error};
use super::row::access::{OVERWRITE, READ, UPDATE};
use super::row::{ChangeProof, Row, StoreOption};
use super::sorted_sets::scored_members::sorted_set;
use super::sorted_sets::{AddFlags, add_members};
use crate::types::CallEffect::{Adds, Stores};
use crate::types::{Level, RespValue};

const GROUP: &str = "geo";
const STORE: StoreOption =
    StoreOption { options_at: 6, keywords: &["store", "storedist"], skipped: &[("count", 1)] };
const AS_SEARCH: &str = "The order and the coordinates are as for `GEOSEARCH`. The last digits of a stored distance can differ.";

causes! {
    GEORADIUSSTORE = 101, [("georadiusstore", b'z')], Del;
    GEOSEARCHSTORE = 102, [("geosearchstore", b'z')], Del;
}

#[rustfmt::skip]
pub(super) const ROWS: &[Row] = &[
    Row::write("geoadd", -5, 620, Level::THREE, add).flags(&["write", "denyoom"]).key(&[UPDATE])
        .about(GROUP, "Add members at coordinates, or move them")
        .effect(Adds).cause(Cause::ZADD).proof(ChangeProof::Positive),
    Row::read("geodist", -4, 621, Level::THREE, distance).flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Measure how far apart two members are"),
    Row::read("geohash", -2, 622, Level::THREE, hashes).flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Get the geohashes of members"),
    Row::read("geopos", -2, 623, Level::THREE, positions).flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Get the coordinates of members")
        .note("A coordinate is printed like a score, as in Redis 8, and not with 17 decimals. \
            A negative score from `ZADD` counts as 0."),
    Row::write("georadius", -6, 624, Level::THREE, |db, keys, args| search::store(db, keys, args, Radius))
        .flags(&["write", "denyoom", "movablekeys"]).source_and_store(&STORE)
        .about(GROUP, "Get or store the members around a point")
        .effect(Stores).cause(Cause::GEORADIUSSTORE).note(AS_SEARCH),
    Row::read("georadius_ro", -6, 625, Level::THREE, |view, keys, args| search::read(view, keys, args, Radius))
        .flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Get the members around a point").note(AS_SEARCH),
    Row::write("georadiusbymember", -5, 626, Level::THREE, |db, keys, args| search::store(db, keys, args, RadiusByMember))
        .flags(&["write", "denyoom", "movablekeys"]).source_and_store(&StoreOption { options_at: 5, ..STORE })
        .about(GROUP, "Get or store the members around a member")
        .effect(Stores).cause(Cause::GEORADIUSSTORE).note(AS_SEARCH),
    Row::read("georadiusbymember_ro", -5, 627, Level::THREE,
        |view, keys, args| search::read(view, keys, args, RadiusByMember))
        .flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Get the members around a member").note(AS_SEARCH),
    Row::read("geosearch", -7, 628, Level::THREE, |view, keys, args| search::read(view, keys, args, Search))
        .flags(&["readonly"]).key(&[READ])
        .about(GROUP, "Get the members in a circle, a box or a polygon")
        .note("Also takes `BYPOLYGON` of Valkey 9. Where Redis leaves the order open, members come in the order of the \
            sorted set: without sorting, at equal distances, and for the choice of `ANY`. Coordinates are as for `GEOPOS`."),
    Row::write("geosearchstore", -8, 629, Level::THREE, |db, keys, args| search::store(db, keys, args, Search))
        .flags(&["write", "denyoom"]).keys(1, 2, 1, &[OVERWRITE, READ])
        .about(GROUP, "Store the members in a circle, a box or a polygon")
        .effect(Stores).cause(Cause::GEOSEARCHSTORE).note(AS_SEARCH),
];

/// `GEOADD key [NX | XX] [CH] longitude latitude member ...`.
fn add(db: &mut dyn Db, keys: &[Bytes], mut args: &[Bytes]) -> Result<RespValue, RespValue> {
    let mut flags = AddFlags::default();
    while let [option, rest @ ..] = args {
        match option {
            _ if is(option, "nx") => flags.nx = true,
            _ if is(option, "xx") => flags.xx = true,
            _ if is(option, "ch") => flags.ch = true,
            _ => break,
        }
        args = rest;
    }
    let (triples, rest) = args.as_chunks();
    if triples.is_empty() || !rest.is_empty() || (flags.nx && flags.xx) {
        return Err(syntax_error());
    }
    let mut members = Vec::with_capacity(triples.len());
    for [longitude, latitude, member] in triples {
        members.push((&member[..], GeoPoint::parse(longitude, latitude)?.score()));
    }
    add_members(db, &keys[0], &members, flags)
}

/// `GEODIST key member member [unit]`.
fn distance(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let unit_m = match &args[2..] {
        [] => 1.0,
        [unit] => query::parse_unit_m(unit)?,
        _ => return Err(syntax_error()),
    };
    let set = sorted_set(view, &keys[0])?;
    Ok(match [0, 1].map(|at| set.score(&args[at]).map(GeoPoint::of_score)) {
        [Some(from), Some(to)] => RespValue::text(distance_text(from.distance_m(to) / unit_m)),
        _ => RespValue::Null,
    })
}

fn hashes(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let set = sorted_set(view, &keys[0])?;
    let hashes = args.iter().map(|member| {
        let hash = set.score(member).map(|score| GeoPoint::of_score(score).geohash());
        optional(view, hash.as_ref().map(|hash| &hash[..]))
    });
    hashes.collect::<Result<_, _>>().map(RespValue::Array)
}

fn positions(view: &dyn View, keys: &[Bytes], args: &[Bytes]) -> Result<RespValue, RespValue> {
    let set = sorted_set(view, &keys[0])?;
    view.charge_reply(3 * args.len(), args.len() * size_of::<GeoPoint>())?;
    let points = args.iter().map(|member| set.score(member).map(GeoPoint::of_score));
    Ok(RespValue::Array(
        points.map(|point| point.map_or(RespValue::NullArray, GeoPoint::reply)).collect(),
    ))
}
