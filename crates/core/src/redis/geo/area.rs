//! The area of a search, and the ranges of scores that cover it.

use std::f64::consts::FRAC_PI_2;
use std::ops::{Range, RangeInclusive};

use smallvec::SmallVec;

use super::location::{
    EARTH_RADIUS_M, GeoPoint, LATITUDE, LONGITUDE, RADIANS_PER_DEGREE, cell_of, interleave,
};

/// Widens a bounding box beyond any rounding error: about a metre.
const MARGIN_DEGREES: f64 = 1e-5;
/// A cover has at most this many squares along each axis. More squares cost more searches, and fewer cost longer scans.
/// The work of a call depends on it, so it is a rule of apply.
const SQUARES_PER_AXIS: u32 = 3;

#[derive(Clone, Debug)]
pub(super) enum Outline {
    Circle {
        radius_m: f64,
    },
    /// The width is measured at each point's own latitude.
    Box {
        width_m: f64,
        height_m: f64,
    },
    /// The edges are straight in longitude and latitude.
    Polygon(Vec<GeoPoint>),
}

#[derive(Clone, Debug)]
pub(super) struct SearchArea {
    pub center: GeoPoint,
    pub outline: Outline,
}

impl SearchArea {
    /// The distance from the center, if the point lies inside.
    pub(super) fn distance_inside_m(&self, point: GeoPoint) -> Option<f64> {
        let distance_m = || self.center.distance_m(point);
        match &self.outline {
            Outline::Circle { radius_m } => Some(distance_m()).filter(|found| found <= radius_m),
            Outline::Box { width_m, height_m } => {
                let north_m = EARTH_RADIUS_M * (point.radians().1 - self.center.radians().1);
                let east_m = point.distance_m(GeoPoint { latitude: point.latitude, ..self.center });
                (north_m.abs() <= height_m / 2.0 && east_m <= width_m / 2.0).then(distance_m)
            }
            Outline::Polygon(vertices) => encloses(vertices, point).then(distance_m),
        }
    }

    /// The work of `distance_inside_m`.
    pub(super) fn work_bytes(&self) -> usize {
        64 + if let Outline::Polygon(vertices) = &self.outline { 4 * vertices.len() } else { 0 }
    }

    pub(super) fn bounding_box(&self) -> BoundingBox {
        let latitude = self.center.radians().1.abs();
        let (east, north) = match &self.outline {
            Outline::Circle { radius_m } => {
                let radius = radius_m / EARTH_RADIUS_M;
                (longitudes_within(radius, latitude), radius)
            }
            Outline::Box { width_m, height_m } => {
                let north = height_m / 2.0 / EARTH_RADIUS_M;
                (2.0 * longitudes_within(width_m / 4.0 / EARTH_RADIUS_M, latitude + north), north)
            }
            Outline::Polygon(vertices) => {
                let extent = |axis: fn(&GeoPoint) -> f64| {
                    let degrees = || vertices.iter().map(axis);
                    [degrees().fold(180.0, f64::min), degrees().fold(-180.0, f64::max)]
                };
                return BoundingBox::new(extent(|at| at.longitude), extent(|at| at.latitude));
            }
        };
        let around = |degrees: f64, angle: f64| {
            [-angle, angle].map(|angle| degrees + angle / RADIANS_PER_DEGREE)
        };
        BoundingBox::new(around(self.center.longitude, east), around(self.center.latitude, north))
    }
}

/// How far east a circle at this latitude reaches; infinite if it comes near a pole. All are radians.
fn longitudes_within(radius: f64, latitude: f64) -> f64 {
    if radius + latitude > FRAC_PI_2 - 0.001 {
        return f64::INFINITY;
    }
    libm::asin(libm::sin(radius) / libm::cos(latitude))
}

/// The even-odd rule, with a ray to the east.
fn encloses(vertices: &[GeoPoint], point: GeoPoint) -> bool {
    let edges = vertices.iter().zip(vertices.last().into_iter().chain(vertices));
    let crossed = edges.filter(|(from, to)| {
        let (east, north) = (to.longitude - from.longitude, to.latitude - from.latitude);
        (from.latitude > point.latitude) != (to.latitude > point.latitude)
            && point.longitude < from.longitude + east * (point.latitude - from.latitude) / north
    });
    crossed.count() % 2 == 1
}

/// The direction of the sum of the vertices as vectors. Valkey measures distances in a polygon from there.
pub(super) fn centroid(vertices: &[GeoPoint]) -> GeoPoint {
    let [x, y, z] = vertices.iter().fold([0.0; 3], |[x, y, z]: [f64; 3], vertex| {
        let (longitude, latitude) = vertex.radians();
        let radius = libm::cos(latitude);
        [
            x + radius * libm::cos(longitude),
            y + radius * libm::sin(longitude),
            z + libm::sin(latitude),
        ]
    });
    GeoPoint {
        longitude: libm::atan2(y, x) / RADIANS_PER_DEGREE,
        latitude: libm::atan2(z, (x * x + y * y).sqrt()) / RADIANS_PER_DEGREE,
    }
}

/// The cells around an area.
pub(super) struct BoundingBox {
    /// Two ranges if the area crosses the 180th meridian.
    columns: SmallVec<RangeInclusive<u32>, 2>,
    rows: RangeInclusive<u32>,
}

impl BoundingBox {
    fn new([west, east]: [f64; 2], [south, north]: [f64; 2]) -> Self {
        let (west, east) = (west - MARGIN_DEGREES, east + MARGIN_DEGREES);
        let turned = |by: f64| LONGITUDE.cell(west + by)..=LONGITUDE.cell(east + by);
        let mut columns = SmallVec::inline([turned(0.0)]);
        columns.extend(
            (west < -180.0)
                .then(|| turned(360.0))
                .or_else(|| (east > 180.0).then(|| turned(-360.0))),
        );
        let rows = LATITUDE.cell(south - MARGIN_DEGREES)..=LATITUDE.cell(north + MARGIN_DEGREES);
        BoundingBox { columns, rows }
    }

    pub(super) fn contains(&self, score: f64) -> bool {
        let (column, row) = cell_of(score);
        score >= 0.0
            && self.rows.contains(&row)
            && self.columns.iter().any(|columns| columns.contains(&column))
    }

    /// Disjoint, ascending ranges with all scores of the box. An aligned square of 2^n by 2^n cells is one range.
    pub(super) fn cover(&self) -> SmallVec<Range<u64>, 9> {
        let squares =
            |cells: &RangeInclusive<u32>, n: u32| cells.start() >> n..(cells.end() >> n) + 1;
        let is_too_fine = |n: &u32| {
            let mut axes = self.columns.iter().chain([&self.rows]);
            axes.any(|cells| squares(cells, *n).len() > SQUARES_PER_AXIS as usize)
        };
        let n = (0..26).take_while(is_too_fine).count() as u32;
        let mut codes = SmallVec::<u64, 18>::new();
        for column in self.columns.iter().flat_map(|columns| squares(columns, n)) {
            codes.extend(squares(&self.rows, n).map(|row| interleave(column, row)));
        }
        codes.sort_unstable();
        let adjacent = codes.chunk_by(|code, next| next - code <= 1);
        adjacent.map(|codes| codes[0] << (2 * n)..(codes[codes.len() - 1] + 1) << (2 * n)).collect()
    }
}
