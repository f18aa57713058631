//! `CONFIG SET linearizable-reads`.

use crate::resp::client::{bulk, ok};
use crate::resp::nodes::Nodes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn config_set_turns_lease_reads_on_and_off() {
    let nodes = Nodes::one().await;
    let mut client = nodes.client(0).await;
    for (value, is_valid, then) in
        [("fast", false, "quorum"), ("LEASE", true, "lease"), ("quorum", true, "quorum")]
    {
        let answer = client.ask(&format!("CONFIG SET linearizable-reads {value}")).await;
        assert_eq!(answer == ok(), is_valid, "{answer:?}");
        let setting = ["linearizable-reads", then].map(bulk);
        assert_eq!(client.ask("CONFIG GET linearizable-reads").await.items(), setting);
    }
    drop(client);
    nodes.stop().await;
}
