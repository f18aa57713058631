//! Points on the earth, their scores and their distances.
//!
//! The score is that of Redis (`geohash.c`): 26 bits for each axis, interleaved, with the longitude in the odd bits.
//! Trigonometry comes from the crate `libm`, which gives the same bits on every platform (INV-3).

use crate::types::RespValue;
use crate::types::double::parse_double;

/// Redis's value.
pub(super) const EARTH_RADIUS_M: f64 = 6_372_797.560_856;
pub(super) const RADIANS_PER_DEGREE: f64 = std::f64::consts::PI / 180.0;
pub(super) const LONGITUDE: GridAxis = GridAxis(180.0);
/// The limit of the Web Mercator projection.
pub(super) const LATITUDE: GridAxis = GridAxis(85.051_128_78);
const CELLS: f64 = (1u32 << 26) as f64;

/// An axis from minus to plus this many degrees.
#[derive(Clone, Copy)]
pub(super) struct GridAxis(f64);

impl GridAxis {
    /// The upper limit lies in an extra cell, 2^26.
    pub(super) fn cell(self, degrees: f64) -> u32 {
        ((degrees.clamp(-self.0, self.0) + self.0) / (2.0 * self.0) * CELLS) as u32
    }

    fn middle(self, cell: u32) -> f64 {
        let edge = |cell: f64| cell / CELLS * (2.0 * self.0) - self.0;
        edge(cell.into()).midpoint(edge(f64::from(cell) + 1.0)).min(self.0)
    }
}

/// Mask `n` alternates between 2^n set and 2^n clear bits.
const MASKS: [u64; 6] = [
    u64::MAX / 3,
    u64::MAX / 5,
    u64::MAX / 0x11,
    u64::MAX / 0x101,
    u64::MAX / 0x1_0001,
    u64::MAX / 0x1_0000_0001,
];

/// The Morton code of a column (longitude) and a row (latitude).
pub(super) fn interleave(column: u32, row: u32) -> u64 {
    let spread = |cell: u32| {
        (0..5).rev().fold(u64::from(cell), |bits, n| (bits | bits << (1 << n)) & MASKS[n])
    };
    spread(column) << 1 | spread(row)
}

/// The column and the row of a score. `ZADD` can store any score; the conversion saturates.
pub(super) fn cell_of(score: f64) -> (u32, u32) {
    let gather = |code: u64| {
        (0..5).fold(code & MASKS[0], |bits, n| (bits | bits >> (1 << n)) & MASKS[n + 1]) as u32
    };
    (gather(score as u64 >> 1), gather(score as u64))
}

/// In degrees.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(super) struct GeoPoint {
    pub longitude: f64,
    pub latitude: f64,
}

impl GeoPoint {
    pub(super) fn parse(longitude: &[u8], latitude: &[u8]) -> Result<Self, RespValue> {
        let (Some(longitude), Some(latitude)) = (parse_double(longitude), parse_double(latitude))
        else {
            return Err(RespValue::error("ERR value is not a valid float"));
        };
        if longitude.abs() > LONGITUDE.0 || latitude.abs() > LATITUDE.0 {
            let text = format!("ERR invalid longitude,latitude pair {longitude:.6},{latitude:.6}");
            return Err(RespValue::error(text));
        }
        Ok(GeoPoint { longitude, latitude })
    }

    /// The middle of the score's cell.
    pub(super) fn of_score(score: f64) -> Self {
        let (column, row) = cell_of(score);
        GeoPoint { longitude: LONGITUDE.middle(column), latitude: LATITUDE.middle(row) }
    }

    pub(super) fn score(self) -> f64 {
        interleave(LONGITUDE.cell(self.longitude), LATITUDE.cell(self.latitude)) as f64
    }

    /// The standard geohash, whose latitudes reach the poles. The last digit is always 0, as in Redis.
    pub(super) fn geohash(self) -> [u8; 11] {
        const DIGITS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let code = interleave(LONGITUDE.cell(self.longitude), GridAxis(90.0).cell(self.latitude));
        let digits = code >> 2 << 5;
        std::array::from_fn(|at| DIGITS[(digits >> (50 - 5 * at)) as usize % 32])
    }

    /// Longitude and latitude.
    pub(super) fn radians(self) -> (f64, f64) {
        (self.longitude * RADIANS_PER_DEGREE, self.latitude * RADIANS_PER_DEGREE)
    }

    /// Along a great circle, by the haversine formula.
    pub(super) fn distance_m(self, other: GeoPoint) -> f64 {
        let (from, to) = (self.radians(), other.radians());
        let (east, north) = (libm::sin((to.0 - from.0) / 2.0), libm::sin((to.1 - from.1) / 2.0));
        let haversine = north * north + libm::cos(from.1) * libm::cos(to.1) * east * east;
        // Rounding can take antipodes above 1.
        2.0 * EARTH_RADIUS_M * libm::asin(haversine.min(1.0).sqrt())
    }

    pub(super) fn reply(self) -> RespValue {
        RespValue::Array(vec![RespValue::Double(self.longitude), RespValue::Double(self.latitude)])
    }
}

/// A distance with four decimals.
pub(super) fn distance_text(distance: f64) -> String {
    let scaled = (distance * 10_000.0).round_ties_even() as u64;
    format!("{}.{:04}", scaled / 10_000, scaled % 10_000)
}
