//! L7: the front ends. They check and translate, and hold no semantics: `service::Execute` decides.
//!
//! Three of them stand side by side, [`grpc`], [`http`] and [`resp`], each on connections of
//! [`socket`]. What they share stands beside them: [`front_end`] gives an operation its deadline, counts and
//! traces it, [`validate`] checks what all of them take.

pub mod alarm_ack;
pub mod front_end;
pub mod front_limits;
pub mod grpc;
pub mod http;
pub mod orders;
pub mod resp;
pub mod socket;
pub mod task;
pub mod validate;

pub use front_limits::FrontLimits;
pub use grpc::grpc_server::serve_grpc;
pub use http::http_server::{serve_http, serve_http_with};
pub use resp::resp_server::serve_resp;
pub use task::FrontHandle;
