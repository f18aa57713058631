//! Geospatial commands.

use super::{Family, Oracle, Reply, Words, compare_everywhere};

/// Rounds long fractions, and sorts the members of a search that asks for no order.
fn normalize(command: &Words, reply: Reply) -> Reply {
    let has =
        |option: &&str| command.iter().any(|word| word.eq_ignore_ascii_case(option.as_bytes()));
    let is_search = command[0].starts_with(b"GEOSEARCH") || command[0].starts_with(b"GEORADIUS");
    match rounded(reply) {
        Reply::Array(Some(mut members))
            if is_search && !["asc", "desc", "count"].iter().any(has) =>
        {
            members.sort();
            Reply::Array(Some(members))
        }
        // Valkey also names `BYPOLYGON`.
        Reply::Error(text) if text.starts_with(b"ERR exactly one of BYRADIUS") => {
            Reply::Error(text[..27].into())
        }
        other => other,
    }
}

/// Scores of points have no fraction, and returned distances have four decimals: both stay exact.
fn rounded(reply: Reply) -> Reply {
    let round = |text: Vec<u8>| {
        let number = String::from_utf8_lossy(&text);
        match (number.split_once('.'), number.parse::<f64>()) {
            (Some((_, fraction)), Ok(number)) if fraction.len() > 4 => {
                format!("{number:.7e}").into()
            }
            _ => text,
        }
    };
    match reply {
        Reply::Bulk(text) => Reply::Bulk(text.map(round)),
        Reply::Other(',', text, parts) => Reply::Other(',', round(text), parts),
        Reply::Array(Some(items)) => Reply::Array(Some(items.into_iter().map(rounded).collect())),
        other => other,
    }
}

/// No two members share a point, because Redis's order at equal distances is unspecified.
#[rustfmt::skip]
const GEO: Family = Family {
    fill: "GEOADD $key",
    element: "13.#1 38.#7 m#",
    // Stored distances would be points in one cell, so no template reads these.
    dump: "ZRANGE $key 0 -1 WITHSCORES\nZCARD f:distances",
    commands: &[
        "GEOADD $key NX|XX? CH? $located+", "GEOPOS $key $member+", "GEOHASH $key $member+",
        "GEODIST $key $member $member m|KM|ft|mi?", "GEOSEARCH $key $center $outline $detail? $detail?",
        "GEOSEARCH $key $outline $order $from_point $detail+", "GEOSEARCHSTORE $key $key $center $outline",
        "GEOSEARCHSTORE f:distances $key $from_point $outline $order? STOREDIST",
        "GEORADIUS $key $point $radius $order? $detail?", "GEORADIUS_RO $key $point $radius $order? $detail?",
        "GEORADIUS $key $point $radius $order? $store", "GEORADIUSBYMEMBER $key $member $radius $detail|$store?",
        "GEORADIUSBYMEMBER_RO $key $member $radius $detail?",
    ],
    rules: &[
        ("located", &["13.25 $latitude m1", "-73.9 $latitude m2", "13.9 $latitude m9", "13.05 $latitude $binary"]),
        ("latitude", &["38|38.02|38.1|38.15|38.23|38.3|38.35|38.4|38.5|38.6|38.7|38.8|39|40.7|1.5|-33.9"]),
        ("point", &["13.1|13.3|13.55 38.2|38.45"]),
        ("from_point", &["FROMLONLAT $point"]),
        ("center", &["FROMMEMBER $member", "$from_point"]),
        ("radius", &["0|3|20|9000 km|mi", "900|30000 m|ft"]),
        ("outline", &["BYRADIUS $radius", "BYBOX 5|30|200 5|30|200 km|mi"]),
        ("order", &["ASC|DESC", "DESC? COUNT $count"]),
        ("detail", &["WITHDIST|WITHHASH|WITHCOORD"]),
        ("store", &["STORE $key", "STOREDIST f:distances"]),
    ],
    cases: &[
        "GEOADD g 180 85.05112878 e -180 -85.05112878 w 0 0 z\nGEOPOS g e w z no\nGEOHASH g e w z no\nGEOPOS g\nGEOHASH no\n\
         ZRANGE g 0 -1 WITHSCORES\nGEODIST g e w\nGEODIST g z z\nGEORADIUS g 180 85.05112878 1 km\nGEOADD g 181 inf a\n\
         GEOADD g 1 1 a 1 86 b\nGEOADD g NX XX 1 1 a\nGEOADD g CH CH CH\nGEOADD no XX 1 1 a\nEXISTS no\nZCARD g",
        "GEOADD g 179.9 10 a -179.8 10 b 179 10 c\nGEORADIUS g 179.95 10 50 km ASC WITHDIST\nGEORADIUS g 1 1 inf m\n\
         GEOSEARCH g FROMMEMBER b BYBOX 100 1 km DESC\nGEORADIUS g 179 10 1 km COUNT 1 ANY\nGEORADIUS g 1 1 1 m ANY\n\
         GEOSEARCHSTORE d g FROMMEMBER a BYRADIUS 500 km COUNT 2 ANY\nGEORADIUS_RO g 1 1 1 m STORE d\n\
         GEORADIUSBYMEMBER g a 500 mi STORE x STOREDIST d\nZRANGE d 0 -1 WITHSCORES\nEXISTS x\nEXPIRE d 100\n\
         GEOSEARCHSTORE d g FROMMEMBER b BYBOX 500 500 km STOREDIST\nZRANGE d 0 -1 WITHSCORES\nTTL d\n\
         GEORADIUS g 1 1 1 m WITHDIST STORE d\nGEORADIUSBYMEMBER no a x y STORE d\nEXISTS d\n\
         GEOSEARCH g FROMMEMBER a FROMLONLAT 1 1 BYRADIUS 1 m\nGEOSEARCH g BYRADIUS 1 m ASC ASC\n\
         GEOSEARCH g FROMMEMBER a BYRADIUS 1 m BYBOX 1 1 m\nGEOSEARCH g FROMMEMBER a FROMMEMBER b BYRADIUS 1 m\n\
         SELECT 2\nGEOADD g 1 1 a\nGEORADIUS g 1 1 1 km STORE d\nZCARD d\nSELECT 0",
    ],
    normalize,
    ..Family::DEFAULT
};

#[rustfmt::skip]
const POLYGONS: Family = Family {
    oracle: Oracle::Valkey9,
    commands: &[
        "GEOSEARCH $key BYPOLYGON $polygon ASC|DESC? WITHHASH|WITHCOORD?",
        "GEOSEARCHSTORE $key $key BYPOLYGON $polygon COUNT $count",
    ],
    rules: &[
        ("polygon", &["3 $vertex $vertex $vertex", "5 $vertex $vertex $vertex $vertex $vertex"]),
        ("vertex", &["12.9|13.2|13.45|14 37.9|38.3|38.55|39.1"]),
    ],
    cases: &[
        "GEOADD g 13.36 38.11 a 15.08 37.5 b 0 0 c\nGEOSEARCH g BYPOLYGON 3 10 30 20 30 14 45 WITHDIST DESC COUNT 9 ANY",
        "GEOSEARCH g BYPOLYGON 2 1 1 2 2\nGEOSEARCH g BYPOLYGON 4 1 1 2 2 3 3\nGEOSEARCH g BYPOLYGON x 1 1 2 2\n\
         GEOSEARCH g FROMLONLAT 1 1 BYPOLYGON 3 1 1 2 2 3 1\nGEOSEARCH g BYPOLYGON 3 1 1 2 2 3 1 BYRADIUS 1 m",
    ],
    ..GEO
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn geo_matches_redis() {
    compare_everywhere(&GEO).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn polygons_match_valkey() {
    compare_everywhere(&POLYGONS).await;
}
