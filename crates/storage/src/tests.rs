//! Tests that hold for every log engine and for snapshot files, and their helpers.

pub(crate) mod damage;
pub(crate) mod damaged_records;
pub(crate) mod disk_faults;
pub(crate) mod failing_disk;
pub(crate) mod reclaim;
pub(crate) mod simulated;
pub(crate) mod snapshots;
pub(crate) mod wal_model;
pub(crate) mod wal_suite;
