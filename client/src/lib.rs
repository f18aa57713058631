//! The Rust client of raftcache, a strongly consistent, sharded cache.
//!
//! [`Client`] learns the routing table and sends each operation straight to the leader of its shard, so
//! that no node forwards it. It follows the hints of nodes that know better, asks for a newer table
//! when an answer carries a newer epoch, and tries another node when one does not answer.
//!
//! Every write carries a request id (session and sequence), so however often it is tried, it is
//! applied once and gets its first answer. An operation that fails in the end says whether it was
//! surely not applied or may have been ([`Error::outcome`]): once an attempt got lost, no later refusal
//! makes it `Rejected`.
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
//! It needs a runtime of tokio. [`Options`] has the deadline, the number of attempts and the rest of what
//! can be set. What a program may want that the client does not do, it can ask a node for by the
//! messages of the protocol itself: [`pb`].
//!
//! The rules of trying again are in `attempts`, the stream that callers share in `lane`, what is known of
//! the cluster in `table` and `router`.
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
mod sessions;
#[doc(hidden)]
pub mod shared;
mod table;

pub use answers::{Found, Value};
pub use batch::{Batch, Watch};
pub use calls::{Client, Stats};
pub use commands::counters::{Counted, Summed};
pub use commands::expiry::Expired;
pub use commands::fills::FillAnswer;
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
pub use shared::outcome::Outcome;
