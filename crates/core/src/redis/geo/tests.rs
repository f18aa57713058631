use proptest::prelude::*;

use super::area::{Outline, SearchArea, centroid};
use super::*;
use crate::redis::tests::step;
use crate::shard::digest::{fold, mix};

#[test]
fn points_are_those_of_redis() {
    let score = GeoPoint::parse(b"15.087269", b"37.502669").unwrap().score();
    assert_eq!(score as u64, 3_479_447_370_796_909);
    let palermo = GeoPoint::of_score(GeoPoint::parse(b"13.361389", b"38.115556").unwrap().score());
    assert_eq!(palermo, GeoPoint::parse(b"13.36138933897018433", b"38.11555639549629859").unwrap());
    assert_eq!(&palermo.geohash(), b"sqc8b49rny0");
    assert_eq!(distance_text(palermo.distance_m(GeoPoint::of_score(score))), "166274.1516");
}

/// `STOREDIST` stores these bits. If a platform or a version of `libm` changes them, replicas differ (INV-3).
#[test]
fn trigonometry_is_golden() {
    let mut digest = 0;
    for n in 0..10_000 {
        let scores = [mix(n), mix(n) ^ (mix(!n) >> (n % 52))];
        let [center, other] = scores.map(|bits| GeoPoint::of_score((bits >> 12) as f64));
        let (radius_m, middle) = (center.distance_m(other), centroid(&[center, other]));
        let cover =
            SearchArea { center, outline: Outline::Circle { radius_m } }.bounding_box().cover();
        let covered = cover.iter().map(|scores| scores.end - scores.start).sum();
        let [radius, east, north] = [radius_m, middle.longitude, middle.latitude].map(f64::to_bits);
        digest = fold(&[digest, radius, east, north, covered]);
    }
    assert_eq!(digest, 13_652_492_507_416_902_464);
}

#[test]
fn georadius_writes_only_with_a_destination() {
    assert!(step(&["georadius", "g", "1", "1", "1", "m"]).write().is_none());
    assert!(step(&["georadiusbymember", "g", "store", "1", "m"]).write().is_none());
    let stores = step(&["georadius", "g", "1", "1", "1", "m", "store", "a", "storedist", "b"]);
    assert_eq!(stores.call().unwrap().target().unwrap(), "b");
}

fn any_degrees(limit: f64) -> impl Strategy<Value = f64> {
    let near_limit = (0..40i32, any::<bool>()).prop_map(move |(n, is_low)| {
        (limit - libm::scalbn(limit, -n)) * if is_low { -1.0 } else { 1.0 }
    });
    prop_oneof![-limit..limit, near_limit, Just(limit), Just(-limit)]
}

fn any_point() -> impl Strategy<Value = GeoPoint> {
    (any_degrees(180.0), any_degrees(85.051_128_78))
        .prop_map(|(longitude, latitude)| GeoPoint { longitude, latitude })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(5_000))]

    #[test]
    fn the_cover_has_a_point_on_the_outline_once(center in any_point(), point in any_point()) {
        let (score, point) = (point.score(), GeoPoint::of_score(point.score()));
        let corner = GeoPoint { latitude: point.latitude, ..center };
        let [width_m, height_m] = [point, center].map(|end| 2.0 * end.distance_m(corner) + 0.001);
        for outline in [Outline::Circle { radius_m: center.distance_m(point) }, Outline::Box { width_m, height_m }] {
            let area = SearchArea { center, outline };
            let bounds = area.bounding_box();
            prop_assert!(area.distance_inside_m(point).is_some() && bounds.contains(score), "{:?}", area);
            prop_assert_eq!(bounds.cover().iter().filter(|scores| scores.contains(&(score as u64))).count(), 1);
        }
    }
}
