//! Encodes a profile as `go tool pprof` reads it: gzipped `profile.proto` of <https://github.com/google/pprof>.
//!
//! Only the fields in use are declared. Texts are positions in the string table, and ids start at 1.

use std::collections::{BTreeSet, HashMap};
use std::io::Write as _;

use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;

use super::cpu_profile::CpuProfile;

#[derive(Message)]
struct Profile {
    #[prost(message, repeated, tag = "1")]
    sample_type: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    sample: Vec<ProfileSample>,
    #[prost(message, repeated, tag = "3")]
    mapping: Vec<Mapping>,
    #[prost(message, repeated, tag = "4")]
    location: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    function: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    string_table: Vec<String>,
    #[prost(int64, tag = "9")]
    time_nanos: i64,
    #[prost(uint64, tag = "10")]
    duration_nanos: u64,
    #[prost(message, optional, tag = "11")]
    period_type: Option<ValueType>,
    #[prost(uint64, tag = "12")]
    period: u64,
}

#[derive(Message)]
struct ValueType {
    #[prost(uint64, tag = "1")]
    kind: u64,
    #[prost(uint64, tag = "2")]
    unit: u64,
}

#[derive(Message)]
struct ProfileSample {
    #[prost(uint64, repeated, tag = "1")]
    location_id: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    value: Vec<u64>,
    #[prost(message, repeated, tag = "3")]
    label: Vec<SampleLabel>,
}

#[derive(Message)]
struct SampleLabel {
    #[prost(uint64, tag = "1")]
    key: u64,
    #[prost(uint64, tag = "2")]
    text: u64,
}

#[derive(Message)]
struct Mapping {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    memory_start: u64,
    #[prost(uint64, tag = "3")]
    memory_limit: u64,
    #[prost(uint64, tag = "4")]
    file_offset: u64,
    #[prost(uint64, tag = "5")]
    filename: u64,
    #[prost(uint64, tag = "6")]
    build_id: u64,
    #[prost(bool, tag = "7")]
    has_functions: bool,
}

#[derive(Message)]
struct Location {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    mapping_id: u64,
    #[prost(uint64, tag = "3")]
    address: u64,
    #[prost(message, repeated, tag = "4")]
    line: Vec<LocationLine>,
}

#[derive(Message)]
struct LocationLine {
    #[prost(uint64, tag = "1")]
    function_id: u64,
}

#[derive(Message)]
struct Function {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(uint64, tag = "2")]
    name: u64,
    #[prost(uint64, tag = "3")]
    system_name: u64,
}

pub fn render(profile: &CpuProfile) -> Vec<u8> {
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    let written = gzip.write_all(&message(profile).encode_to_vec());
    written.and_then(|()| gzip.finish()).expect("writing to a Vec cannot fail")
}

fn message(profile: &CpuProfile) -> Profile {
    let (mut string_table, mut positions) = (vec![String::new()], HashMap::from([("", 0)]));
    let mut text = |text| {
        *positions.entry(text).or_insert_with(|| {
            string_table.push(text.to_owned());
            string_table.len() as u64 - 1
        })
    };
    let period = profile.period.as_nanos() as u64;
    let addresses = BTreeSet::from_iter(profile.stacks.iter().flat_map(|it| &it.addresses));
    let ids: HashMap<&u64, u64> = addresses.iter().copied().zip(1..).collect();
    let sample = Vec::from_iter(profile.stacks.iter().map(|stack| ProfileSample {
        location_id: stack.addresses.iter().map(|address| ids[address]).collect(),
        value: vec![stack.samples, stack.samples * period],
        label: vec![SampleLabel { key: text("thread"), text: text(&stack.thread) }],
    }));
    let mapping = Vec::from_iter(profile.files.iter().zip(1..).map(|(file, id)| Mapping {
        id,
        memory_start: file.addresses.start,
        memory_limit: file.addresses.end,
        file_offset: file.offset,
        filename: text(&file.path),
        build_id: text(&file.build_id),
        // Otherwise the reader looks for a copy of the file that has symbols.
        has_functions: profile.functions.range(file.addresses.clone()).next().is_some(),
    }));
    // A function's id is the position of its name.
    let location = Vec::from_iter(addresses.iter().map(|&address| Location {
        id: ids[address],
        mapping_id: profile.file_at(*address).map_or(0, |at| at as u64 + 1),
        address: *address,
        line: Vec::from_iter(
            profile.functions.get(address).map(|name| LocationLine { function_id: text(name) }),
        ),
    }));
    let function =
        Vec::from_iter(BTreeSet::from_iter(profile.functions.values()).into_iter().map(|name| {
            // The reader demangles a name that equals its system name. That suits C++, but would cut `<T as U>` of Rust.
            let id = text(name);
            Function { id, name: id, system_name: if name.starts_with("_Z") { id } else { 0 } }
        }));
    let mut value_type = |kind, unit| ValueType { kind: text(kind), unit: text(unit) };
    Profile {
        sample_type: vec![value_type("samples", "count"), value_type("cpu", "nanoseconds")],
        period_type: Some(value_type("cpu", "nanoseconds")),
        sample,
        mapping,
        location,
        function,
        string_table,
        time_nanos: profile.started_us.saturating_mul(1_000),
        duration_nanos: profile.duration.as_nanos() as u64,
        period,
    }
}
