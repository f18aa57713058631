//! Tests of collections: the rules and limits that all types share, and the commands of each type.

mod bounded_rows;
pub(super) mod collection_keys;
pub(super) mod collection_limits;
mod consumer_groups;
mod element_commands;
mod expiring_fields;
mod hash_pops;
mod json_commands;
mod json_model;
pub(super) mod record_maps;
mod sorted_commands;
