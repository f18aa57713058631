//! The rules for the settings of the disk tier and of compression.

use super::{loaded, set, told};

#[test]
fn each_limit_is_accepted_and_the_value_beyond_it_is_refused() {
    for (key, accepted, refused, limit) in [
        ("tier.memory_max", "4095MiB", "4GiB", "not below memory.process_max (4GiB)"),
        ("tier.size_max", "1MiB", "1023KiB", "1MiB"),
        ("cluster.shard_memory_max", "256KiB", "255KiB", "less than 256KiB"),
        ("cluster.shard_memory_max", "0B", "1B", "and not 0B"),
        ("cache.compression_size_min", "32B", "31B", "32B"),
    ] {
        let toml = "[tier]\ndir = '/tier'\n[memory]\nprocess_max = '4GiB'\n";
        assert_eq!(told(toml, &[], vec![set(key, accepted)]), [""; 0]);
        let problems = told(toml, &[], vec![set(key, refused)]);
        assert_eq!(problems.len(), 1, "{key}: {problems:?}");
        assert!(problems[0].contains(key) && problems[0].contains(limit), "{problems:?}");
    }
}

#[test]
fn sizes_without_a_directory_give_a_warning() {
    for key in ["tier.size_max", "tier.memory_max"] {
        let warnings = loaded(vec![set(key, "8GiB")]).warnings;
        assert_eq!(warnings, ["tier.size_max and tier.memory_max count only with tier.dir"]);
        assert_eq!(loaded(vec![set(key, "8GiB"), set("tier.dir", "/tier")]).warnings, [""; 0]);
    }
}
