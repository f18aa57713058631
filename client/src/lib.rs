//! The Rust client of raftcache, a strongly consistent, sharded cache.
//!
//! [`Client`] fetches the routing table and sends each operation straight to its shard's leader, so that no node
//! forwards it. It follows leader hints, refreshes the table when a reply carries a newer epoch, and tries another node
//! when one does not answer.
//!
//! Every write carries a request id (session and sequence), so a retried write is applied once and gets its first
//! reply. [`Error::outcome`] says whether a failed operation may have been applied. Once a reply was lost, no later
//! refusal makes the outcome `Rejected`.
//!
//! ```no_run
//! use raftcache_client::{Client, Error, Options};
//!
//! # async fn example() -> Result<(), Error> {
//! let client = Client::connect(Options::new(["127.0.0.1:8080", "127.0.0.1:8082"])).await?;
//! let written = client.set("greeting", "hello").await?;
//! let found = client.get("greeting").await?.expect("it was just set");
//! assert_eq!(found.value.as_bytes(), b"hello");
//! assert_eq!(found.version, written.version);
//!
//! // Replaced only if nobody else was faster.
//! let replaced = client.compare_and_set("greeting", found.version, "good day").await?;
//! assert!(replaced.applied);
//! # Ok(())
//! # }
//! ```
//!
//! The client needs a tokio runtime. [`Options`] sets the deadline, the retries and the connections. For calls that the
//! client lacks, use the generated gRPC types in [`pb`]. [`Security`] sets the user and, with the feature `tls`, TLS.
//! The features `json` and `msgpack` add calls for serde types, such as `get_json` and `set_json`.
//!
//! In the source, `attempts` has the retry rules, `lane` the shared stream, and `table` and `router` the routing.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod answers;
mod ask;
mod attempts;
mod batch;
mod batches;
mod breaker;
mod calls;
mod commands;
mod done;
mod error;
mod hedge;
mod lane;
mod messages;
mod node;
mod options;
pub mod pb;
mod requests;
mod router;
mod security;
#[cfg(any(feature = "json", feature = "msgpack"))]
mod serialization;
#[doc(hidden)]
pub mod shared;
mod table;
#[cfg(feature = "tls")]
mod tls;
mod watching;

pub use answers::{Found, Value};
pub use batch::{Batch, Watch};
pub use calls::{Client, Stats};
pub use commands::counters::{Counted, Summed};
pub use commands::data_types::{ListSide, StreamItem};
pub use commands::expiry::Expired;
pub use commands::fills::FillAnswer;
pub use commands::generic::CallReply;
#[cfg(feature = "testing")]
#[doc(hidden)]
pub use commands::generic::may_block;
pub use commands::keys::{About, Deleted, Inspected, Taken};
pub use commands::locks::{Locked, Unlocked};
pub use commands::scan::Scan;
pub use commands::strings::{Length, Read, Swapped, Written};
pub use done::{Done, Transacted};
pub use error::Error;
pub use options::{CallMode, Options};
pub use requests::{
    Consistency, DeleteOptions, Ends, ExpireOptions, Expiry, FillOptions, GetOptions,
    GetOrFillOptions, Only, ScanOptions, SetOptions, When,
};
#[cfg(feature = "testing")]
#[doc(hidden)]
pub use router::Router;
pub use security::{Security, SecurityBuilder};
#[cfg(any(feature = "json", feature = "msgpack"))]
pub use serialization::Deserialized;
pub use shared::outcome::Outcome;
pub use watching::local_cache::{LocalCache, LocalCacheOptions, LocalCacheStats};
pub use watching::watch_options::WatchOptions;
pub use watching::watch_stream::WatchStream;
pub use watching::watch_update::{EventKind, Resync, SlotRanges, WatchEvent, WatchUpdate};
