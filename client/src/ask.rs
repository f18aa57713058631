//! Requests to a node and their replies, on a shared stream (`lane`) or in a unary call.

use std::time::Duration;

use prost::Message as _;
use tonic::{Request, Response, Status};

use super::error::Failure;
use super::lane::ttl;
use crate::pb;
use crate::pb::cache_service_client::CacheServiceClient;
use crate::pb::pipeline_request::Operation;
use crate::pb::pipeline_response::Result as Reply;
use crate::shared::channel::Channel;
use crate::shared::clock::{Instant, now};
use crate::shared::sessions::sent_before;

/// The metadata of a receipt, in both directions.
const RECEIPT: &str = "raftcache-receipt";

/// A request to a node.
#[derive(Clone, Debug)]
pub(super) enum Ask {
    /// An operation on one key.
    One(Operation),
    /// Several operations.
    Batch(pb::BatchRequest),
    /// One page of a scan.
    Scan(pb::ScanRequest),
    Size(pb::SizeRequest),
    Flush(pb::FlushRequest),
    /// A Redis command.
    Call(pb::CallRequest),
    /// Returns the receipt of the reply to a request.
    Receipt(pb::RequestId, u64),
}

/// A node's reply.
#[derive(Clone, Debug)]
pub(super) enum Answer {
    /// To an operation on one key; never a failure.
    One(Reply),
    Batch(pb::BatchResponse),
    Scan(pb::ScanResponse),
    Size(pb::SizeResponse),
    Flush(pb::FlushResponse),
    /// With its receipt, if it has one.
    Call(pb::CallResponse, Option<u64>),
}

/// A reply, and the routing epoch of the node that sent it.
pub(super) type Answered = (Answer, u64);

impl Ask {
    /// Encoded length of the request.
    pub fn bytes(&self) -> usize {
        match self {
            Ask::One(operation) => operation.encoded_len(),
            Ask::Batch(batch) => batch.encoded_len(),
            Ask::Scan(scan) => scan.encoded_len(),
            Ask::Call(call) => call.encoded_len(),
            Ask::Size(_) | Ask::Flush(_) | Ask::Receipt(..) => 0,
        }
    }

    /// Marks the request as a retry that was first sent `time` ago.
    pub fn sent_before(&mut self, time: Duration) {
        if let Some(id) = self.request_id() {
            id.sent = Some(sent_before(time));
        }
    }

    fn request_id(&mut self) -> Option<&mut pb::RequestId> {
        let id = match self {
            Ask::Batch(batch) => &mut batch.request_id,
            Ask::Flush(flush) => &mut flush.request_id,
            Ask::Call(call) => &mut call.request_id,
            Ask::Scan(_) | Ask::Size(_) | Ask::Receipt(..) => return None,
            Ask::One(operation) => return request_id(operation),
        };
        id.as_mut()
    }

    /// Whether the request blocks at the node until another caller fills the key, or releases the lock.
    pub fn waits(&self) -> bool {
        match self {
            Ask::One(Operation::GetOrFill(ask)) => ask.wait.is_some(),
            Ask::One(Operation::Lock(ask)) => ask.wait.is_some(),
            _ => false,
        }
    }

    /// Sets the remaining wait of a blocking request. Other requests ignore it.
    pub fn wait(&mut self, left: Duration) {
        match self {
            Ask::One(Operation::GetOrFill(ask)) => ask.wait = (!left.is_zero()).then(|| ttl(left)),
            // Without a wait, a retry could get the remembered reply of one failed attempt.
            Ask::One(Operation::Lock(pb::LockRequest { wait: Some(wait), .. })) => {
                *wait = ttl(left.max(Duration::from_millis(1)));
            }
            _ => {}
        }
    }
}

/// Sends a unary call with the deadline `until`.
pub(super) async fn call(
    mut client: CacheServiceClient<Channel>,
    ask: Ask,
    until: Instant,
) -> Result<Answered, Failure> {
    let call = async {
        match ask {
            Ask::One(operation) => one(&mut client, operation, until).await,
            Ask::Batch(message) => {
                Ok(answered(client.batch(within(message, until)).await?, Answer::Batch))
            }
            Ask::Scan(message) => {
                Ok(answered(client.scan(within(message, until)).await?, Answer::Scan))
            }
            Ask::Size(message) => {
                Ok(answered(client.size(within(message, until)).await?, Answer::Size))
            }
            Ask::Flush(message) => {
                Ok(answered(client.flush(within(message, until)).await?, Answer::Flush))
            }
            Ask::Call(message) => {
                let response = client.call(within(message, until)).await?;
                let receipt = number(&response, RECEIPT);
                Ok(answered(response, |reply| Answer::Call(reply, receipt)))
            }
            Ask::Receipt(id, receipt) => {
                let message = pb::CallRequest { request_id: Some(id), ..Default::default() };
                let mut request = within(message, until);
                request.metadata_mut().insert(RECEIPT, receipt.into());
                Ok(answered(client.call(request).await?, |reply| Answer::Call(reply, None)))
            }
        }
    };
    match tokio::time::timeout_at(until, call).await {
        // The node has refused the message unread.
        Ok(Err(status))
            if status.code() == tonic::Code::OutOfRange && status.details().is_empty() =>
        {
            let refused = Failure::of_status(&status);
            Err(Failure {
                outcome: crate::Outcome::Rejected,
                reason: "too_large".to_owned(),
                ..refused
            })
        }
        Ok(result) => result.map_err(|status| Failure::of_status(&status)),
        Err(_) => Err(Failure::silent(true, "no answer in time")),
    }
}

/// Each line is a single-key operation: its call, its reply, and whether it writes and so has a request id.
macro_rules! operations {
    (
        writes { $($write:ident: $write_call:ident -> $written:ident,)+ }
        reads { $($read:ident: $read_call:ident -> $found:ident,)+ }
    ) => {
        fn request_id(operation: &mut Operation) -> Option<&mut pb::RequestId> {
            match operation {
                $(Operation::$write(message) => message.request_id.as_mut(),)+
                $(Operation::$read(_) => None,)+
            }
        }

        async fn one(
            client: &mut CacheServiceClient<Channel>,
            operation: Operation,
            until: Instant,
        ) -> Result<Answered, Status> {
            Ok(match operation {
                $(Operation::$write(message) => {
                    let response = client.$write_call(within(message, until)).await?;
                    answered(response, |reply| Answer::One(Reply::$written(reply)))
                })+
                $(Operation::$read(message) => {
                    let response = client.$read_call(within(message, until)).await?;
                    answered(response, |reply| Answer::One(Reply::$found(reply)))
                })+
            })
        }
    };
}

operations! {
    writes {
        Set: set -> Set,
        Append: append -> Length,
        SetRange: set_range -> Length,
        Increment: increment -> Increment,
        IncrementFloat: increment_float -> IncrementFloat,
        Expire: expire -> Expire,
        Delete: delete -> Delete,
        Lock: lock -> Lock,
        Renew: renew -> Lock,
        Unlock: unlock -> Unlock,
        Fill: fill -> Set,
    }
    reads {
        Get: get -> Get,
        GetRange: get_range -> Get,
        Inspect: inspect -> Inspect,
        GetOrFill: get_or_fill -> GetOrFill,
        ReleaseFill: release_fill -> ReleaseFill,
    }
}

fn within<T>(message: T, until: Instant) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(until.saturating_duration_since(now()));
    request
}

fn answered<A>(response: Response<A>, wrap: impl FnOnce(A) -> Answer) -> Answered {
    let epoch = number(&response, "raftcache-epoch").unwrap_or(0);
    (wrap(response.into_inner()), epoch)
}

fn number<A>(response: &Response<A>, name: &str) -> Option<u64> {
    response.metadata().get(name)?.to_str().ok()?.parse().ok()
}
