//! raftcache over gRPC: unary calls, and `Pipeline` streams.

use std::hash::{BuildHasher as _, RandomState};

use anyhow::Context;
use raftcache_client::Security;
use raftcache_client::pb::cache_service_client::CacheServiceClient;
use raftcache_client::pb::pipeline_request::Operation;
use raftcache_client::pb::pipeline_response::Result as Answer;
use raftcache_client::pb::{
    GetRequest, PipelineRequest, PipelineResponse, SetRequest, get_request, set_request,
};
use raftcache_client::shared::channel::Channel;
use raftcache_client::shared::random::Random;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;
use tonic::{Request, Streaming};

use crate::CONNECT_TIMEOUT;
use crate::drive::{Answered, Call, Lane, Outcome};
use crate::workload::Op;

/// Connects, as every gRPC lane does.
pub async fn connect(addr: &str, security: &Security) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{addr}"))?;
    Channel::connect(&endpoint, security, CONNECT_TIMEOUT)
        .await
        .with_context(|| format!("cannot reach {addr}"))
}

fn message(op: Op) -> Operation {
    match op.value {
        Some(value) => Operation::Set(SetRequest {
            key_form: Some(set_request::KeyForm::KeyBytes(op.key)),
            value_form: Some(set_request::ValueForm::ValueBytes(value)),
            ..SetRequest::default()
        }),
        None => Operation::Get(GetRequest {
            key_form: Some(get_request::KeyForm::KeyBytes(op.key)),
            ..GetRequest::default()
        }),
    }
}

/// Unary calls.
#[derive(Debug)]
pub struct Unary {
    client: CacheServiceClient<Channel>,
    /// Draws the idempotency keys, if writes have one.
    keys: Option<Random>,
}

impl Unary {
    pub fn new(channel: Channel, is_keyed: bool) -> Self {
        // Not the seed of the run: a second run would get the remembered replies.
        let keys = is_keyed.then(|| Random::new(RandomState::new().hash_one(0)));
        Unary { client: CacheServiceClient::new(channel), keys }
    }

    fn write(&mut self, set: SetRequest) -> Request<SetRequest> {
        let mut request = Request::new(set);
        if let Some(random) = &mut self.keys {
            let key =
                format!("{:032x}", u128::from(random.bits()) << 64 | u128::from(random.bits()));
            request.metadata_mut().insert("idempotency-key", key.try_into().expect("it is ASCII"));
        }
        request
    }
}

impl Call for Unary {
    async fn call(&mut self, op: Op) -> Outcome {
        Outcome::of(match message(op) {
            Operation::Get(get) => self.client.get(get).await.map(|answer| answer.get_ref().found),
            Operation::Set(set) => {
                let request = self.write(set);
                self.client.set(request).await.map(|_| true)
            }
            _ => unreachable!("no other operation is made"),
        })
    }
}

/// One stream.
#[derive(Debug)]
pub struct Pipeline {
    channel: Channel,
    slots: usize,
    requests: mpsc::Sender<PipelineRequest>,
    answers: Streaming<PipelineResponse>,
}

impl Pipeline {
    /// Opens a stream of so many slots.
    pub async fn open(channel: Channel, slots: usize) -> anyhow::Result<Self> {
        let (requests, rx) = mpsc::channel(slots);
        let mut client = CacheServiceClient::new(channel.clone());
        let answers = client.pipeline(ReceiverStream::new(rx)).await?.into_inner();
        Ok(Pipeline { channel, slots, requests, answers })
    }
}

impl Lane for Pipeline {
    async fn start(&mut self, slot: usize, op: Op) -> anyhow::Result<()> {
        let (id, operation) = (slot as u64, Some(message(op)));
        let request = PipelineRequest { id, operation, ..PipelineRequest::default() };
        self.requests.send(request).await.context("the stream ended")
    }

    async fn next(&mut self) -> anyhow::Result<Answered> {
        let answer = self.answers.message().await?.context("the stream ended")?;
        let outcome = match answer.result {
            Some(Answer::Failure(error)) => {
                Outcome::Failed(format!("{}: {}", error.code, error.message))
            }
            Some(Answer::Get(get)) if !get.found => Outcome::Missed,
            Some(_) => Outcome::Done,
            None => Outcome::Failed("an answer without a result".to_owned()),
        };
        Ok((usize::try_from(answer.id)?, outcome))
    }

    async fn reopen(&mut self) -> anyhow::Result<()> {
        // The channel connects anew by itself.
        *self = Pipeline::open(self.channel.clone(), self.slots).await?;
        Ok(())
    }
}
