//! Detects a lost leader or quorum (docs/adr/0004-reads-and-elections.md).
//!
//! One timer sends the heartbeats of all groups that a node leads (`heartbeat.rs`). If they stop, openraft holds an
//! election after its timeout. If the leader's node also refuses connections, a follower polls the other voters, and
//! one of them campaigns early (`suspicion.rs`). The candidate and each voter first wait for the end of their promises
//! not to vote, so the old leader's lease stays sound (`promises.rs`). `replica::early_election` performs these steps.
//!
//! A replica that hears from no majority for longer than an election takes has no quorum (`quorum.rs`).

pub mod heartbeat;
pub mod promises;
pub mod quorum;
pub(crate) mod suspicion;
