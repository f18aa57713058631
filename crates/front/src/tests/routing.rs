//! What a client that routes by itself is told.

use raftcache_client::pb;
use raftcache_core::types::Reason;
use tonic::metadata::MetadataMap;

use crate::metrics::FrontMetrics;
use crate::testing::fake::{FrontEnds, eventually};
use crate::testing::grpc_json::{JsonClient, Reflection};

fn epoch(metadata: &MetadataMap) -> &str {
    metadata.get("raftcache-epoch").expect("every answer has it").to_str().unwrap()
}

fn get(key: &str) -> pb::GetRequest {
    let key_form = Some(pb::get_request::KeyForm::Key(key.to_owned()));
    pb::GetRequest { key_form, ..pb::GetRequest::default() }
}

#[tokio::test]
async fn the_table_is_told_once_and_then_only_its_leaders() {
    let fronts = FrontEnds::open().await;
    let mut client = fronts.client().await;
    let ask = |known_epoch| pb::RoutingRequest { known_epoch };
    let answer = client.routing(ask(0)).await.unwrap();
    assert_eq!(epoch(answer.metadata()), "5");
    let table = answer.into_inner();
    assert_eq!((table.epoch, table.unchanged, table.cluster_id.len()), (5, false, 16));
    assert_eq!(table.slots, [pb::RoutingSlots { first: 0, last: 16_383, shard_id: 0 }]);
    let addresses: Vec<_> = table.nodes.iter().map(|node| node.grpc_address.as_str()).collect();
    assert_eq!(addresses, ["127.0.0.1:8080", "127.0.0.1:8082"]);
    let shard = pb::RoutingShard { shard_id: 0, leader: 1, replicas: vec![1], generation: 1 };
    assert_eq!(table.shards, std::slice::from_ref(&shard));

    let same = client.routing(ask(5)).await.unwrap().into_inner();
    assert!(same.unchanged && same.nodes.is_empty() && same.slots.is_empty(), "{same:?}");
    assert_eq!(same.shards, [pb::RoutingShard { replicas: Vec::new(), ..shard }]);

    let json = JsonClient::connect(&fronts.grpc_addr.to_string(), Reflection::V1).await.unwrap();
    let seen = json.call("cache.CacheService/Routing", "{}").await.unwrap();
    assert_eq!(seen["epoch"], "5", "by reflection as well");
    fronts.close().await;
}

#[tokio::test]
async fn a_connection_counts_as_routing_from_its_first_table_until_it_closes() {
    let fronts = FrontEnds::open().await;
    let routing = || fronts.metrics.of::<FrontMetrics>().routing_connections.get();
    let mut client = fronts.client().await;
    client.get(get("k")).await.unwrap();
    assert_eq!(routing(), 0);
    for _ in 0..2 {
        client.routing(pb::RoutingRequest::default()).await.unwrap();
        assert_eq!(routing(), 1);
    }
    drop(client);
    eventually("the connection is gone", || routing() == 0).await;
    fronts.close().await;
}

#[tokio::test]
async fn answers_errors_and_pipelines_carry_the_epoch() {
    let fronts = FrontEnds::open().await;
    let mut client = fronts.client().await;
    assert_eq!(epoch(client.get(get("k")).await.unwrap().metadata()), "5");
    fronts.fake.fail("k", Reason::NotReady);
    assert_eq!(epoch(client.get(get("k")).await.unwrap_err().metadata()), "5");
    assert_eq!(epoch(client.get(pb::GetRequest::default()).await.unwrap_err().metadata()), "5");

    let operation = Some(pb::pipeline_request::Operation::Get(get("x")));
    let request = pb::PipelineRequest { id: 1, operation, timeout: None };
    let stream = client.pipeline(tokio_stream::iter([request])).await.unwrap();
    assert_eq!(epoch(stream.metadata()), "5");
    let reply = stream.into_inner().message().await.unwrap().unwrap();
    assert_eq!(reply.routing_epoch, 5);
    fronts.close().await;
}
