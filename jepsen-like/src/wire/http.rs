//! Through HTTP, as a program without a client library would: one request at a time on a connection. Writes
//! carry an `Idempotency-Key`, so those that may be tried again are.

use std::time::Duration;

use ::http::{Method, Request, StatusCode, header};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use raftcache_client::Security;
use raftcache_client::shared::clock::{Instant, now};
use raftcache_client::shared::stream::{Stream, TlsFailure};
use raftcache_client::shared::task;
use serde_json::{Value, json};

use super::{Answered, Command, Failure, Reply, TLS_REASON, beginning};
use crate::cluster::Node;

/// Largest answer that is read.
const BODY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Before another attempt.
const PAUSE: Duration = Duration::from_millis(50);

/// One connection, opened when it is needed.
#[derive(Debug)]
pub struct Http {
    address: String,
    security: Security,
    /// For one operation, all its attempts together.
    deadline: Duration,
    /// Whether a write is tried again under its key.
    retries: bool,
    sender: Option<SendRequest<Full<Bytes>>>,
}

/// What is asked for.
#[derive(Clone, Debug)]
struct Asked {
    method: Method,
    path: String,
    headers: Vec<(&'static str, String)>,
    body: Option<Value>,
}

/// What is answered.
#[derive(Clone, Debug)]
struct Answer {
    status: StatusCode,
    age_ms: Option<u64>,
    body: Value,
}

/// The TLS settings of the clients do not fit those of the node.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct TlsRefused(String);

fn error_of(node: &Node, path: &str, failure: &Failure) -> anyhow::Error {
    let text = format!("{}{path}: {}", node.http, failure.reason);
    if failure.reason.starts_with(TLS_REASON) {
        TlsRefused(text).into()
    } else {
        anyhow::anyhow!(text)
    }
}

/// A page that a node shows to operators, and its status.
///
/// # Errors
/// If none comes in time.
pub async fn page(node: &Node, path: &str, within: Duration) -> anyhow::Result<(u16, Value)> {
    let mut http = Http::new(node, within, false);
    let asked = Asked::new(Method::GET, path.to_owned());
    let answer = http.once(&asked, now() + within).await;
    let answer = answer.map_err(|failure| error_of(node, path, &failure))?;
    Ok((answer.status.as_u16(), answer.body))
}

/// An order was refused because it would evict keys; the node's words.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct NoRoom(pub String);

/// Has a node do what an operator wants; its answer.
///
/// # Errors
/// If it refuses, or does not answer in time. A refusal for lack of room is a [`NoRoom`].
pub async fn order(
    node: &Node,
    path: &str,
    order: Value,
    within: Duration,
) -> anyhow::Result<Value> {
    let mut http = Http::new(node, within, false);
    let asked = Asked::new(Method::POST, path.to_owned()).body(order);
    let answer = http.once(&asked, now() + within).await;
    let detail = answer.as_ref().ok().and_then(|answer| answer.body["detail"].as_str());
    // Such a refusal names the way around it.
    if let Some(detail) = detail.filter(|detail| detail.contains("allow_eviction")) {
        return Err(NoRoom(detail.to_owned()).into());
    }
    let answer = answer.and_then(Answer::good);
    let answer = answer.map_err(|failure| error_of(node, path, &failure))?;
    Ok(answer.body)
}

impl Asked {
    fn new(method: Method, path: String) -> Asked {
        Asked { method, path, headers: Vec::new(), body: None }
    }

    fn of_key(method: Method, key: &str) -> Asked {
        Asked::new(method, format!("/cache/{}", escaped(key)))
    }

    fn header(mut self, name: &'static str, value: impl Into<String>) -> Asked {
        self.headers.push((name, value.into()));
        self
    }

    fn body(self, body: Value) -> Asked {
        Asked { body: Some(body), ..self }
    }
}

/// Percent-encoded, so that it is one segment or one value.
fn escaped(text: &str) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'~');
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Numbers as numbers: a string that reads as one would keep its quotes.
fn json_of(text: &str) -> Value {
    text.parse::<i64>().map_or_else(|_| Value::from(text), Value::from)
}

fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

impl Answer {
    /// Why an operation failed, if `answer` is a problem.
    fn failure(status: u16, body: &Value) -> Failure {
        let reason = body.get("reason").and_then(Value::as_str);
        let reason = reason.map_or_else(|| format!("status {status}"), str::to_owned);
        let rejected = match body.get("outcome").and_then(Value::as_str) {
            Some(outcome) => outcome == "rejected",
            None => !matches!(status, 500 | 502 | 504),
        };
        Failure { unknown: !rejected, reason }
    }

    fn good(self) -> Answered<Answer> {
        if self.status.is_success() {
            return Ok(self);
        }
        Err(Answer::failure(self.status.as_u16(), &self.body))
    }

    fn member(&self, name: &str) -> Answered<&Value> {
        self.body.get(name).ok_or_else(|| Failure::unknown(format!("an answer without {name}")))
    }
}

fn strings(reply: &Value) -> Answered<Vec<String>> {
    if let Some(one) = reply.get("value").or_else(|| reply.get("integer")) {
        return Ok(vec![text_of(one)]);
    }
    let items: Vec<&Value> = match (reply["array"].as_array(), reply["map"].as_array()) {
        (Some(items), _) => items.iter().collect(),
        (_, Some(pairs)) => pairs.iter().flat_map(|pair| [&pair[0], &pair[1]]).collect(),
        _ if reply["null"] == true => Vec::new(),
        // If it has acted all the same, the checker finds the effect.
        _ => return Err(Failure::rejected(reply.to_string())),
    };
    Ok(items.into_iter().map(strings).collect::<Answered<Vec<_>>>()?.concat())
}

impl Http {
    /// Connects when it is first used.
    pub fn new(node: &Node, deadline: Duration, retries: bool) -> Http {
        let (address, security) = (node.http.clone(), node.clients.security.clone());
        Http { address, security, deadline, retries, sender: None }
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    async fn connect(&self) -> std::io::Result<SendRequest<Full<Bytes>>> {
        let socket = Stream::connect(&self.address, &self.security, self.deadline).await?;
        let (sender, connection) =
            handshake(TokioIo::new(socket)).await.map_err(std::io::Error::other)?;
        // Its errors reach us through the sender.
        task::spawn("http connection", async move { drop(connection.await) });
        Ok(sender)
    }

    /// One attempt. Whatever goes wrong leaves no connection.
    async fn once(&mut self, asked: &Asked, ends: Instant) -> Answered<Answer> {
        let mut sender = match self.sender.take().filter(|sender| !sender.is_closed()) {
            Some(sender) => sender,
            None => match tokio::time::timeout_at(ends, self.connect()).await {
                Ok(Ok(sender)) => sender,
                Ok(Err(error)) => return Err(Failure::of_connect(&error)),
                Err(_) => return Err(Failure::rejected("connect: timeout")),
            },
        };
        let request = self.request(asked, ends)?;
        let exchange = async {
            sender.ready().await?;
            let response = sender.send_request(request).await?;
            let status = response.status();
            let age = response.headers().get("raftcache-age-ms").and_then(|age| age.to_str().ok());
            let age_ms = age.and_then(|age| age.parse().ok());
            let body = Limited::new(response.into_body(), BODY_BYTES_MAX).collect().await;
            let body = body.map_err(|error| anyhow::anyhow!("{error}"))?.to_bytes();
            let body = match asked.path.as_str() {
                _ if body.is_empty() => Value::Null,
                "/metrics" => std::str::from_utf8(&body)?.into(),
                _ => serde_json::from_slice(&body)?,
            };
            anyhow::Ok(Answer { status, age_ms, body })
        };
        match tokio::time::timeout_at(ends, exchange).await {
            Ok(Ok(answer)) => {
                self.sender = Some(sender);
                Ok(answer)
            }
            // In TLS 1.3 a node refuses the client's certificate after the handshake.
            Ok(Err(error)) => Err(match TlsFailure::find(error.as_ref()) {
                Some(failure) => Failure::unknown(format!("{TLS_REASON}{failure}")),
                None => Failure::unknown("lost"),
            }),
            Err(_) => Err(Failure::unknown("timeout")),
        }
    }

    fn request(&self, asked: &Asked, ends: Instant) -> Answered<Request<Full<Bytes>>> {
        let left = ends.saturating_duration_since(now()).as_secs_f64().max(0.001);
        let mut request = Request::builder()
            .method(asked.method.clone())
            .uri(&asked.path)
            .header(header::HOST, &self.address)
            .header("request-timeout", format!("{left:.3}"));
        if let Some(authorization) = self.security.authorization() {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        for (name, value) in &asked.headers {
            request = request.header(*name, value);
        }
        let body = asked.body.as_ref().map(Value::to_string).unwrap_or_default();
        if asked.body.is_some() {
            request = request.header(header::CONTENT_TYPE, "application/json");
        }
        let request = request.body(Full::new(Bytes::from(body)));
        request.map_err(|error| Failure::rejected(error.to_string()))
    }

    async fn read(&mut self, asked: Asked) -> Answered<Answer> {
        self.once(&asked, now() + self.deadline).await.map_err(Failure::of_read)
    }

    /// Tries until the deadline, under one key. Once an attempt may have been applied, no later refusal
    /// says that it was not.
    async fn write(&mut self, asked: Asked) -> Answered<Answer> {
        let asked = asked.header("idempotency-key", format!("{:032x}", rand::random::<u128>()));
        let (began, ends) = (now(), now() + self.deadline);
        let (mut perhaps, mut age) = (false, 0.0);
        loop {
            let attempt = asked.clone().header("idempotency-age", format!("{age:.3}"));
            let failure = match self.once(&attempt, ends).await {
                Ok(answer) if answer.status.is_server_error() || answer.status == 429 => {
                    Answer::failure(answer.status.as_u16(), &answer.body)
                }
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            perhaps |= failure.unknown;
            let forgotten = failure.reason == "session_expired";
            if !self.retries || forgotten || now() + PAUSE >= ends {
                return Err(Failure { unknown: perhaps, ..failure });
            }
            tokio::time::sleep(PAUSE).await;
            // Rounded up: an age that is too small would make the retry a new request.
            age = began.elapsed().as_secs_f64() + 0.001;
        }
    }

    pub(super) async fn call(&mut self, args: &[&str]) -> Answered<Vec<String>> {
        let asked = Asked::new(Method::POST, "/call".to_owned()).body(json!({ "args": args }));
        let answer = self.write(asked).await?.good()?;
        strings(answer.member("reply")?)
    }

    /// The first page of the locks with this prefix.
    pub async fn locks(&mut self, prefix: &str) -> Answered<Value> {
        let path = format!("/admin/locks?prefix={}", escaped(prefix));
        Ok(self.read(Asked::new(Method::GET, path)).await?.good()?.body)
    }

    /// Sends an operator's order once, because no node remembers its answer.
    pub async fn submit(&mut self, path: &str, order: Value) -> Answered<Value> {
        let asked = Asked::new(Method::POST, path.to_owned()).body(order);
        Ok(self.once(&asked, now() + self.deadline).await?.good()?.body)
    }

    /// Value and version.
    async fn entry(&mut self, key: &str) -> Answered<Option<(String, u64)>> {
        let answer = self.read(Asked::of_key(Method::GET, key)).await?;
        if answer.status == StatusCode::NOT_FOUND {
            return Ok(None);
        }
        let answer = answer.good()?;
        let version = answer.member("version")?.as_u64().unwrap_or_default();
        Ok(Some((text_of(answer.member("value")?), version)))
    }

    pub(super) async fn get(&mut self, key: &str) -> Answered<Option<String>> {
        Ok(self.entry(key).await?.map(|(value, _)| value))
    }

    pub(super) async fn set(
        &mut self,
        key: &str,
        value: &str,
        ttl: Option<Duration>,
    ) -> Answered<()> {
        let mut body = json!({ "value": json_of(value) });
        if let Some(ttl) = ttl {
            body["ttl"] = ttl.as_secs_f64().into();
        }
        self.write(Asked::of_key(Method::PUT, key).body(body)).await?.good().map(|_| ())
    }

    /// Whether the header's condition held.
    async fn set_if(&mut self, key: &str, value: &str, condition: Asked) -> Answered<bool> {
        let body = json!({ "value": json_of(value) });
        let asked =
            Asked { headers: condition.headers, ..Asked::of_key(Method::PUT, key).body(body) };
        let answer = self.write(asked).await?;
        if answer.status == StatusCode::PRECONDITION_FAILED {
            return Ok(false);
        }
        answer.good().map(|_| true)
    }

    pub(super) async fn claim(&mut self, key: &str, value: &str) -> Answered<bool> {
        let absent = Asked::of_key(Method::PUT, key).header("if-none-match", "*");
        self.set_if(key, value, absent).await
    }

    /// There is no condition on the value. But whoever has the version has the value, and a value that
    /// was overwritten does not come back: so this is a compare-and-set of values all the same.
    pub(super) async fn swap(&mut self, key: &str, from: &str, to: &str) -> Answered<bool> {
        match self.entry(key).await? {
            Some((value, version)) if value == from => {
                let same =
                    Asked::of_key(Method::PUT, key).header("if-match", format!("\"{version}\""));
                self.set_if(key, to, same).await
            }
            _ => Ok(false),
        }
    }

    pub(super) async fn update(
        &mut self,
        key: &str,
        change: impl Fn(Option<String>) -> String,
    ) -> Answered<bool> {
        let asked = Asked::of_key(Method::PUT, key);
        let (before, condition) = match self.entry(key).await? {
            Some((value, version)) => {
                (Some(value), asked.header("if-match", format!("\"{version}\"")))
            }
            None => (None, asked.header("if-none-match", "*")),
        };
        self.set_if(key, &change(before), condition).await
    }

    pub(super) async fn delete(&mut self, key: &str) -> Answered<bool> {
        let answer = self.write(Asked::of_key(Method::DELETE, key)).await?;
        if answer.status == StatusCode::NOT_FOUND {
            return Ok(false);
        }
        answer.good().map(|_| true)
    }

    pub(super) async fn increment(&mut self, key: &str, by: i64) -> Answered<i64> {
        let path = format!("/cache/{}/increment", escaped(key));
        let answer = self.write(Asked::new(Method::POST, path).body(json!({ "by": by }))).await?;
        let answer = answer.good()?;
        answer.member("value")?.as_i64().ok_or_else(|| Failure::unknown("a sum that is no number"))
    }

    /// A batch, with all that is said of its operations.
    async fn several(&mut self, commands: &[Command], more: Value) -> Answered<Answer> {
        let mut body = more;
        body["operations"] = commands.iter().map(operation).collect();
        let asked = Asked::new(Method::POST, "/cache/batch".to_owned()).body(body);
        self.write(asked).await
    }

    pub(super) async fn atomic(&mut self, commands: &[Command]) -> Answered<Vec<Reply>> {
        let answer = self.several(commands, json!({ "atomic": true })).await?.good()?;
        replies(commands, &answer)?.into_iter().collect()
    }

    /// Sets a key if the lock is held under this token. Returns whether it was.
    pub async fn store(
        &mut self,
        lock: &str,
        token: u64,
        key: &str,
        value: &str,
    ) -> Answered<bool> {
        let set = [Command::Set(key.to_owned(), value.to_owned())];
        let watches = json!([{ "key": lock, "version": token }]);
        let answer = self.several(&set, json!({ "atomic": true, "watches": watches })).await?;
        if answer.status == StatusCode::PRECONDITION_FAILED {
            return Ok(false);
        }
        let replies = replies(&set, &answer.good()?)?;
        replies.into_iter().collect::<Answered<Vec<Reply>>>().map(|_| true)
    }

    pub(super) async fn batch(&mut self, commands: &[Command]) -> Vec<Answered<Reply>> {
        let answer = self.several(commands, json!({})).await.and_then(Answer::good);
        let replies = answer.and_then(|answer| replies(commands, &answer));
        replies.unwrap_or_else(|failure| vec![Err(failure); commands.len()])
    }

    pub(super) async fn scan(&mut self, prefix: &str) -> Answered<Vec<String>> {
        let (mut keys, pattern) = (Vec::new(), escaped(&beginning(prefix)));
        let mut cursor = String::new();
        loop {
            let path = format!("/cache?match={pattern}&count=500{cursor}");
            let answer = self.read(Asked::new(Method::GET, path)).await?.good()?;
            let page = answer.member("keys")?.as_array().cloned().unwrap_or_default();
            keys.extend(page.iter().map(text_of));
            match answer.member("cursor")? {
                Value::Null => return Ok(keys),
                next => cursor = format!("&cursor={}", escaped(&text_of(next))),
            }
        }
    }

    pub(super) async fn bounded(
        &mut self,
        key: &str,
        age: Duration,
    ) -> Answered<(Option<String>, Duration)> {
        let seconds = age.as_secs_f64();
        let path = format!("/cache/{}?consistency=bounded&max_staleness={seconds}", escaped(key));
        let answer = self.read(Asked::new(Method::GET, path)).await?;
        let told = answer.age_ms.map(Duration::from_millis);
        if answer.status == StatusCode::NOT_FOUND {
            // The problem does not tell the age: it is within the bound.
            return Ok((None, told.unwrap_or(age)));
        }
        let answer = answer.good()?;
        let told = told.ok_or_else(|| Failure::rejected("an answer without its age"))?;
        Ok((Some(text_of(answer.member("value")?)), told))
    }
}

fn operation(command: &Command) -> Value {
    match command {
        Command::Get(key) => json!({ "op": "get", "key": key }),
        Command::Set(key, value) => json!({ "op": "set", "key": key, "value": json_of(value) }),
        Command::Append(key, value) => json!({ "op": "append", "key": key, "value": value }),
        Command::Increment(key, by) => json!({ "op": "increment", "key": key, "by": by }),
        Command::Delete(key) => json!({ "op": "delete", "key": key }),
    }
}

fn replies(commands: &[Command], answer: &Answer) -> Answered<Vec<Answered<Reply>>> {
    let results = answer.member("results")?.as_array().cloned().unwrap_or_default();
    if results.len() != commands.len() {
        return Err(Failure::unknown("other results than operations"));
    }
    let reply = |(command, result): (&Command, &Value)| {
        let status = result.get("status").and_then(Value::as_u64).unwrap_or_default();
        let value =
            || result.get("value").ok_or_else(|| Failure::unknown("a result without a value"));
        Ok(match (command, status) {
            (Command::Get(_), 404) => Reply::Text(None),
            (Command::Delete(_), 404) => Reply::Found(false),
            (_, status) if status != 200 => {
                return Err(Answer::failure(u16::try_from(status).unwrap_or_default(), result));
            }
            (Command::Get(_), _) => Reply::Text(Some(text_of(value()?))),
            (Command::Increment(..), _) => Reply::Number(value()?.as_i64().unwrap_or_default()),
            (Command::Delete(_), _) => Reply::Found(true),
            (Command::Set(..) | Command::Append(..), _) => Reply::Done,
        })
    };
    Ok(commands.iter().zip(&results).map(reply).collect())
}
