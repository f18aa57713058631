//! What is fuzzed, one target a parser: sound inputs to begin with, and what takes an input. It panics
//! where a promise is broken, and tells whether it understood. `tests/protocols/fuzz.rs` feeds them random
//! input in every run of the tests, `tests/fuzz/guided` lets libFuzzer look for new ways through them.

mod access;
mod collection_seeds;
mod feed_formats;
mod follower_updates;
mod grammars;
mod grpc;
mod http;
mod json;
mod link_messages;
mod module_values;
mod peers;
mod rdb_payloads;
mod records;
mod resp;
mod resp_commands;
mod stored_values;

/// Takes an input; true if it understood.
pub type Take = Box<dyn FnMut(&[u8]) -> bool>;

/// One parser under random input.
pub struct Target {
    /// Inputs that are understood.
    pub sound: Vec<Vec<u8>>,
    /// The parser.
    pub take: Take,
}

impl Target {
    fn new(
        sound: impl IntoIterator<Item = impl AsRef<[u8]>>,
        take: impl FnMut(&[u8]) -> bool + 'static,
    ) -> Self {
        let sound = sound.into_iter().map(|input| input.as_ref().to_vec()).collect();
        Target { sound, take: Box::new(take) }
    }
}

macro_rules! targets {
    ($($name:ident: $make:path,)+) => {
        /// The names, in the order they run.
        pub const NAMES: &[&str] = &[$(stringify!($name)),+];

        /// The target of a name.
        pub fn of_name(name: &str) -> Option<Target> {
            match name {
                $(stringify!($name) => Some($make()),)+
                _ => None,
            }
        }
    };
}

targets! {
    resp_requests: resp::requests,
    resp_commands: resp_commands::commands,
    http_requests: http::requests,
    json_values: http::json_values,
    grpc_operations: grpc::operations_alone,
    grpc_many: grpc::many,
    log_records: records::log_records,
    applied_batches: records::applied_batches,
    snapshots: records::snapshots,
    store_records: records::store_records,
    forward_frames: peers::forward_frames,
    remembered_replies: peers::remembered_replies,
    cluster_records: peers::cluster_records,
    raft_frames: peers::raft_frames,
    pubsub_frames: peers::pubsub_frames,
    wait_frames: peers::wait_frames,
    feed_calls: peers::feed_calls,
    feed_cursors: feed_formats::cursors,
    feed_messages: feed_formats::messages,
    link_messages: link_messages::link_messages,
    follower_updates: follower_updates::applied,
    compressed_values: stored_values::compressed,
    rdb_payloads: rdb_payloads::restored,
    document_payloads: module_values::documents,
    filter_payloads: module_values::filters,
    filter_chunks: module_values::filter_chunks,
    acl_rules: access::acl_rules,
    authorization_headers: access::authorization_headers,
    globs: grammars::globs,
    decimals: grammars::decimals,
    json_paths: json::paths,
    json_texts: json::texts,
    json_records: json::records,
}
