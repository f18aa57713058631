//! `Client::call`.

use bytes::Bytes;
use raftcache_client::{CallReply, Client, Options, Outcome};
use raftcache_core::types::Reason;

use super::fakes::{Act, Nodes};

#[tokio::test]
async fn a_call_returns_the_reply_of_its_command() {
    let nodes = Nodes::start().await;
    let client = nodes.client().await;
    let set: [&[u8]; 3] = [b"SET", b"k", b"\xff"];
    assert_eq!(client.call(set).await.unwrap(), CallReply::Status("OK".to_owned()));
    let values = vec![CallReply::Value(Bytes::from_static(b"\xff")), CallReply::Null];
    assert_eq!(client.call(["MGET", "k", "absent"]).await.unwrap(), CallReply::Array(values));
    let error = "ERR value is not an integer or out of range".to_owned();
    assert_eq!(client.call(["INCR", "k"]).await.unwrap(), CallReply::Error(error));
    let refused = client.call(["MULTI"]).await.unwrap_err();
    assert_eq!((refused.reason.as_str(), refused.outcome), ("invalid_argument", Outcome::Rejected));
    assert_eq!(client.stats().retries, 0);
}

#[tokio::test]
async fn a_call_that_is_retried_is_applied_once() {
    let nodes = Nodes::start().await;
    let client = nodes.client().await;
    for id in 1..=3 {
        nodes.script(id, vec![Act::DoAndLose, Act::Refuse(Reason::ScriptNotRun.into())]);
    }
    assert_eq!(client.call(["INCR", "n"]).await.unwrap(), CallReply::Integer(1));
    assert!(client.stats().retries >= 2);
    assert_eq!(nodes.world.applied(), 1);
}

#[tokio::test]
async fn a_failed_call_has_its_outcome() {
    let nodes = Nodes::start().await;
    let client = Client::connect(Options { attempts_max: 1, ..nodes.options() }).await.unwrap();
    let stopped = Act::Refuse(raftcache_core::types::Error::script_fault("as told".to_owned()));
    let cases =
        [(stopped, "script_stopped", Outcome::Rejected), (Act::Lose, "lost", Outcome::Unknown)];
    for (act, reason, outcome) in cases {
        (1..=3).for_each(|id| nodes.script(id, vec![act.clone()]));
        let error = client.call(["INCR", "n"]).await.unwrap_err();
        assert_eq!((error.reason.as_str(), error.outcome), (reason, outcome));
    }
}
