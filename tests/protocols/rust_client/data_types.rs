//! The typed calls of collections. The server is a real node.

use std::time::Duration;

use bytes::Bytes;
use raftcache_client::ListSide::{Left, Right};
use raftcache_client::{CallReply, Client, Error, Options, Outcome, StreamItem};
use raftcache_test_support::harness::{ProcessCluster, Shape};

fn bytes(text: &'static str) -> Bytes {
    text.into()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn collections_have_typed_calls() {
    let cluster = ProcessCluster::start(Shape { nodes: 1, ..Shape::new("memory") }).await;
    let client = Client::connect(Options::new([cluster.members[0].grpc.clone()])).await.unwrap();
    Box::pin(hashes(&client)).await.unwrap();
    Box::pin(lists(&client)).await.unwrap();
    Box::pin(blocking_pops(&client)).await.unwrap();
    Box::pin(sets(&client)).await.unwrap();
    Box::pin(sorted_sets(&client)).await.unwrap();
    Box::pin(streams(&client)).await.unwrap();
}

async fn hashes(client: &Client) -> Result<(), Error> {
    let binary = Bytes::from_static(b"\xff");
    assert_eq!(client.hset("h", [("n", b"1"), ("b", b"\xff")]).await?, 2);
    assert_eq!(client.hincrby("h", "n", -3).await?, -2);
    assert_eq!(client.hget("h", "b").await?, Some(binary.clone()));
    assert_eq!(client.hmget("h", ["absent", "n"]).await?, [None, Some(bytes("-2"))]);
    assert_eq!(client.hgetall("h").await?, [(bytes("n"), bytes("-2")), (bytes("b"), binary)]);
    assert_eq!(client.hdel("h", ["n", "absent"]).await?, 1);
    assert_eq!((client.hexists("h", "n").await?, client.hlen("h").await?), (false, 1));
    let error = client.hincrby("h", "b", 1).await.unwrap_err();
    assert_eq!((error.reason.as_str(), error.outcome), ("command_error", Outcome::Rejected));
    let error = client.lpop("h").await.unwrap_err();
    assert_eq!((error.reason.as_str(), error.outcome), ("wrong_kind", Outcome::Rejected));
    Ok(())
}

async fn lists(client: &Client) -> Result<(), Error> {
    assert_eq!(client.rpush("l", ["c", "d", "e", "f", "g"]).await?, 5);
    assert_eq!(client.lpush("l", ["b", "a"]).await?, 7);
    assert_eq!(
        (client.lpop("l").await?, client.rpop("l").await?),
        (Some(bytes("a")), Some(bytes("g")))
    );
    assert_eq!(client.lmove("l", "l", Left, Right).await?, Some(bytes("b")));
    assert_eq!(client.lrem("l", 0, "e").await?, 1);
    client.ltrim("l", 1, -1).await?;
    assert_eq!(client.lrange("l", 0, -1).await?, ["d", "f", "b"]);
    assert_eq!((client.llen("l").await?, client.lpop("absent").await?), (3, None));
    Ok(())
}

async fn blocking_pops(client: &Client) -> Result<(), Error> {
    assert_eq!(client.blpop("q", Duration::ZERO).await?, None);
    assert_eq!(client.call(["BLPOP", "q", "0.01"]).await?, CallReply::Null);
    let moved = Box::pin(client.blmove("q", "{q}taken", Left, Right, Duration::MAX));
    let (moved, pushed) = tokio::join!(moved, Box::pin(client.rpush("q", ["a", "b", "c"])));
    assert_eq!((moved?, pushed?), (Some(bytes("a")), 3));
    assert_eq!(client.brpop("q", Duration::MAX).await?, Some(bytes("c")));
    assert_eq!(client.blpop("{q}taken", Duration::ZERO).await?, Some(bytes("a")));
    Ok(())
}

async fn sets(client: &Client) -> Result<(), Error> {
    assert_eq!(client.sadd("s", ["a", "b", "a"]).await?, 2);
    assert_eq!(client.srem("s", ["a"]).await?, 1);
    assert!(client.sismember("s", "b").await?);
    assert_eq!(client.smembers("s").await?, ["b"]);
    assert_eq!((client.spop("s").await?, client.scard("s").await?), (Some(bytes("b")), 0));
    Ok(())
}

async fn sorted_sets(client: &Client) -> Result<(), Error> {
    let top = f64::INFINITY;
    assert_eq!(client.zadd("z", [("a", 0.1), ("b", 2.0), ("c", 3.0), ("d", top)]).await?, 4);
    assert_eq!(Some(client.zincrby("z", "b", 0.5).await?), Some(2.5));
    assert_eq!(
        (client.zscore("z", "a").await?, client.zrank("z", "c").await?),
        (Some(0.1), Some(2))
    );
    assert_eq!(client.zrange("z", 0, 1).await?, [(bytes("a"), 0.1), (bytes("b"), 2.5)]);
    assert_eq!(client.zrevrange("z", 1, 1).await?, [(bytes("c"), 3.0)]);
    assert_eq!(client.zrangebyscore("z", 1.0, top, 1).await?, [(bytes("b"), 2.5)]);
    assert_eq!(client.zpopmin("z", 1).await?, [(bytes("a"), 0.1)]);
    assert_eq!(client.zpopmax("z", 1).await?, [(bytes("d"), top)]);
    assert_eq!(client.zremrangebyscore("z", -top, 2.5).await?, 1);
    assert_eq!((client.zrem("z", ["c"]).await?, client.zcard("z").await?), (1, 0));
    Ok(())
}

async fn streams(client: &Client) -> Result<(), Error> {
    let first = client.xadd("x", [("n", "1")]).await?;
    let id = client.xadd("x", [("n", "2")]).await?;
    let second = StreamItem { id: id.clone(), fields: vec![(bytes("n"), bytes("2"))] };
    assert_eq!(client.xrange("x", &format!("({first}"), "+", 10).await?, [second]);
    assert_eq!(client.xtrim("x", 1).await?, 1);
    assert_eq!((client.xdel("x", [first, id]).await?, client.xlen("x").await?), (1, 0));
    Ok(())
}
