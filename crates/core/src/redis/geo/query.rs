//! Parses the arguments of `GEOSEARCH` and the `GEORADIUS` commands, with the errors of Redis 7.0 in their order.

use std::mem::discriminant;

use bytes::Bytes;

use super::area::{Outline, SearchArea, centroid};
use super::location::GeoPoint;
use crate::collection::SortedSetRef;
use crate::redis::parse::{is, parse_i64, syntax_error};
use crate::types::RespValue;
use crate::types::double::parse_double;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchSyntax {
    /// `longitude latitude radius unit [option ...]`
    Radius,
    /// `member radius unit [option ...]`
    RadiusByMember,
    /// Options give the center and the outline.
    Search,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DistanceOrder {
    NearestFirst,
    FarthestFirst,
}

#[derive(Default)]
pub(super) struct GeoOptions {
    /// The length of the unit in which distances are returned.
    pub unit_m: f64,
    pub order: Option<DistanceOrder>,
    pub count: Option<usize>,
    /// The search ends after `count` matches.
    pub any: bool,
    pub with_distance: bool,
    pub with_hash: bool,
    pub with_point: bool,
    pub stores_distance: bool,
}

impl GeoOptions {
    pub(super) fn has_details(&self) -> bool {
        self.with_distance || self.with_hash || self.with_point
    }
}

pub(super) fn parse_unit_m(arg: &[u8]) -> Result<f64, RespValue> {
    let units = [("m", 1.0), ("km", 1000.0), ("ft", 0.3048), ("mi", 1609.34)];
    let found = units.into_iter().find_map(|(name, metres)| is(arg, name).then_some(metres));
    found.ok_or_else(|| RespValue::error("ERR unsupported unit provided. please use M, KM, FT, MI"))
}

fn parse_length(arg: &[u8], name: &str) -> Result<f64, RespValue> {
    parse_double(arg).ok_or_else(|| RespValue::error(format!("ERR need numeric {name}")))
}

/// `stores` says whether the call has a destination.
pub(super) fn parse(
    set: SortedSetRef<'_>,
    args: &[Bytes],
    syntax: SearchSyntax,
    stores: bool,
) -> Result<(SearchArea, GeoOptions), RespValue> {
    let options = GeoOptions::default();
    let mut parser = GeoParser { set, args, syntax, stores, center: None, outline: None, options };
    parser.positional()?;
    while let Ok([option]) = parser.take() {
        parser.option(option)?;
    }
    parser.finish()
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CenterSource {
    Member,
    Coordinates,
    Polygon,
}

struct GeoParser<'a> {
    set: SortedSetRef<'a>,
    args: &'a [Bytes],
    syntax: SearchSyntax,
    stores: bool,
    center: Option<(CenterSource, GeoPoint)>,
    outline: Option<Outline>,
    options: GeoOptions,
}

impl<'a> GeoParser<'a> {
    fn take<const N: usize>(&mut self) -> Result<&'a [Bytes; N], RespValue> {
        let (taken, rest) = self.args.split_first_chunk().ok_or_else(syntax_error)?;
        self.args = rest;
        Ok(taken)
    }

    fn positional(&mut self) -> Result<(), RespValue> {
        match self.syntax {
            SearchSyntax::Search => return Ok(()),
            SearchSyntax::Radius => self.coordinates()?,
            SearchSyntax::RadiusByMember => self.member()?,
        }
        if self.syntax == SearchSyntax::RadiusByMember && self.set.is_empty() {
            // Redis does not check the radius then.
            self.outline = Some(Outline::Circle { radius_m: 0.0 });
            return self.take::<2>().map(|_| ());
        }
        self.circle()
    }

    fn option(&mut self, option: &[u8]) -> Result<(), RespValue> {
        let is_search = self.syntax == SearchSyntax::Search;
        match option {
            _ if is_search && is(option, "fromlonlat") => self.coordinates()?,
            _ if is_search && is(option, "frommember") => self.member()?,
            _ if is_search && is(option, "byradius") => self.circle()?,
            _ if is_search && is(option, "bybox") => self.rectangle()?,
            _ if is_search && is(option, "bypolygon") => self.polygon()?,
            _ if is(option, "asc") => self.options.order = Some(DistanceOrder::NearestFirst),
            _ if is(option, "desc") => self.options.order = Some(DistanceOrder::FarthestFirst),
            _ if is(option, "count") => match parse_i64(&self.take::<1>()?[0])? {
                count @ 1.. => self.options.count = Some(count as usize),
                _ => return Err(RespValue::error("ERR COUNT must be > 0")),
            },
            _ if is(option, "any") => self.options.any = true,
            _ if is(option, "withdist") => self.options.with_distance = true,
            _ if is(option, "withhash") => self.options.with_hash = true,
            _ if is(option, "withcoord") => self.options.with_point = true,
            _ if self.stores && (is(option, "storedist") || !is_search && is(option, "store")) => {
                self.options.stores_distance = is(option, "storedist");
                if !is_search {
                    // The destination is also among the call's keys.
                    self.take::<1>()?;
                }
            }
            _ => return Err(syntax_error()),
        }
        Ok(())
    }

    /// An option may be repeated, but not combined with its alternative.
    fn check_center(&self, source: CenterSource) -> Result<(), RespValue> {
        self.center.is_none_or(|(old, _)| old == source).then_some(()).ok_or_else(syntax_error)
    }

    /// Refuses an outline if its alternative was given before; it may be repeated. Only the variant of `kind` counts.
    fn check_outline(&self, kind: &Outline) -> Result<(), RespValue> {
        let is_same = self.outline.iter().all(|old| discriminant(old) == discriminant(kind));
        is_same.then_some(()).ok_or_else(syntax_error)
    }

    fn coordinates(&mut self) -> Result<(), RespValue> {
        self.check_center(CenterSource::Coordinates)?;
        let [longitude, latitude] = self.take()?;
        self.center = Some((CenterSource::Coordinates, GeoPoint::parse(longitude, latitude)?));
        Ok(())
    }

    fn member(&mut self) -> Result<(), RespValue> {
        self.check_center(CenterSource::Member)?;
        let [member] = self.take()?;
        let point = match self.set.score(member) {
            Some(score) => GeoPoint::of_score(score),
            None if self.set.is_empty() => GeoPoint::default(),
            None => return Err(RespValue::error("ERR could not decode requested zset member")),
        };
        self.center = Some((CenterSource::Member, point));
        Ok(())
    }

    fn circle(&mut self) -> Result<(), RespValue> {
        self.check_outline(&Outline::Circle { radius_m: 0.0 })?;
        let [radius, unit] = self.take()?;
        let radius = parse_length(radius, "radius")?;
        if radius < 0.0 {
            return Err(RespValue::error("ERR radius cannot be negative"));
        }
        self.options.unit_m = parse_unit_m(unit)?;
        self.outline = Some(Outline::Circle { radius_m: radius * self.options.unit_m });
        Ok(())
    }

    fn rectangle(&mut self) -> Result<(), RespValue> {
        self.check_outline(&Outline::Box { width_m: 0.0, height_m: 0.0 })?;
        let [width, height, unit] = self.take()?;
        let sides = [parse_length(width, "width")?, parse_length(height, "height")?];
        if sides.iter().any(|side| *side < 0.0) {
            return Err(RespValue::error("ERR height or width cannot be negative"));
        }
        self.options.unit_m = parse_unit_m(unit)?;
        let [width_m, height_m] = sides.map(|side| side * self.options.unit_m);
        self.outline = Some(Outline::Box { width_m, height_m });
        Ok(())
    }

    fn polygon(&mut self) -> Result<(), RespValue> {
        self.check_center(CenterSource::Polygon)?;
        self.check_outline(&Outline::Polygon(Vec::new()))?;
        let [count] = self.take()?;
        if self.args.is_empty() {
            return Err(syntax_error());
        }
        let count = parse_i64(count).ok().and_then(|count| i32::try_from(count).ok());
        let count = count.ok_or_else(|| RespValue::error("ERR invalid number of vertices"))?;
        if count < 3 || count as usize > self.args.len() / 2 {
            return Err(RespValue::error("ERR GEOSEARCH BYPOLYGON must have at least 3 vertices"));
        }
        let vertex =
            |_| self.take().and_then(|[longitude, latitude]| GeoPoint::parse(longitude, latitude));
        let vertices = (0..count).map(vertex).collect::<Result<Vec<_>, _>>()?;
        self.options.unit_m = 1.0;
        self.center = Some((CenterSource::Polygon, centroid(&vertices)));
        self.outline = Some(Outline::Polygon(vertices));
        Ok(())
    }

    fn finish(self) -> Result<(SearchArea, GeoOptions), RespValue> {
        let GeoParser { syntax, stores, center, outline, mut options, .. } = self;
        if stores && options.has_details() {
            let name = if syntax == SearchSyntax::Search {
                "GEOSEARCHSTORE"
            } else {
                "STORE option in GEORADIUS"
            };
            return Err(RespValue::error(format!(
                "ERR {name} is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            )));
        }
        let missing = |choice: &str| {
            let name = if stores { "GEOSEARCHSTORE" } else { "GEOSEARCH" };
            RespValue::error(format!("ERR exactly one of {choice} can be specified for {name}"))
        };
        let (_, center) = center.ok_or_else(|| missing("FROMMEMBER or FROMLONLAT"))?;
        let outline = outline.ok_or_else(|| missing("BYRADIUS and BYBOX"))?;
        match (options.any, options.count) {
            (true, None) => {
                return Err(RespValue::error("ERR the ANY argument requires COUNT argument"));
            }
            (false, Some(_)) => options.order = options.order.or(Some(DistanceOrder::NearestFirst)),
            _ => {}
        }
        Ok((SearchArea { center, outline }, options))
    }
}
