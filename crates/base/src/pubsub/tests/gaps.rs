//! Three brokers, whose links fail. The subscriber of channel `c` is at node 3.

use std::collections::{BTreeMap, BTreeSet};

use tokio::task::JoinHandle;

use super::*;
use crate::pubsub::heartbeats::{COMMITS_WAIT, INTERVAL, LEASE};
use crate::pubsub::inbox::PREDECESSOR_WAIT;
use crate::runtime::task;

const SHARD: ShardId = ShardId(0);

#[derive(Default)]
struct Mesh {
    brokers: Mutex<BTreeMap<u64, Arc<Broker>>>,
    /// From and to.
    cuts: Mutex<BTreeSet<(u64, u64)>>,
    heartbeats: Mutex<BTreeMap<u64, JoinHandle<Option<()>>>>,
    runs: AtomicUsize,
}

struct MeshLink(Arc<Mesh>, u64);

impl std::fmt::Debug for MeshLink {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("MeshLink")
    }
}

impl Transport for MeshLink {
    fn call(
        &self,
        peer: NodeId,
        _: GroupId,
        kind: FrameKind,
        payload: Bytes,
        _: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        let (from, receiver) = (NodeId(self.1), self.is_connected(peer).then(|| self.0.at(peer.0)));
        Box::pin(async move {
            let receiver = receiver.ok_or(Error::Unreachable { peer, detail: String::new() })?;
            sleep(Duration::from_millis(1)).await;
            let answer = receiver.handle(from, kind, payload).await;
            answer.map_err(|refusal| Error::Refused { peer, detail: refusal.0 })
        })
    }

    fn is_connected(&self, peer: NodeId) -> bool {
        !self.0.cuts.lock().contains(&(self.1, peer.0))
    }

    fn set_address(&self, _: NodeId, _: &str) {}

    fn call_address(
        &self,
        _: &str,
        _: FrameKind,
        _: Bytes,
        _: Instant,
    ) -> BoxFuture<'static, Result<Bytes, Error>> {
        panic!("a broker knows its peers")
    }
}

struct Listener(Subscriber, CancellationToken);

impl Listener {
    fn is_closed(&self) -> bool {
        self.1.is_cancelled()
    }

    /// `None` if it is closed.
    fn take(&self) -> Option<Vec<usize>> {
        (!self.is_closed()).then(|| received(&self.0))
    }
}

impl Mesh {
    /// The nodes have heard of each other.
    async fn start() -> (Arc<Mesh>, Listener) {
        let mesh = Arc::new(Mesh::default());
        (1..=3).for_each(|node| mesh.launch(node));
        let listener = mesh.listen("c");
        mesh.at(1).publish(&[message(0)]).await;
        sleep(2 * INTERVAL).await;
        assert_eq!(listener.take(), Some(vec![0]));
        (mesh, listener)
    }

    fn table() -> Arc<RoutingTable> {
        let nodes = [1, 2, 3].map(|id| (NodeId(id), NodeInfo::default())).into();
        Arc::new(RoutingTable { nodes, level: Level::MAX, ..RoutingTable::default() })
    }

    fn launch(self: &Arc<Self>, node: u64) {
        self.launch_with(node, watch::channel(Mesh::table()).1);
    }

    fn launch_with(self: &Arc<Self>, node: u64, table: watch::Receiver<Arc<RoutingTable>>) {
        let link: SharedTransport = Arc::new(MeshLink(Arc::clone(self), node));
        let seed = self.runs.fetch_add(1, Ordering::Relaxed) as u128;
        let broker = Broker::new(NodeId(node), &link, &table, seed, BYTES_MAX, &Metrics::new());
        self.brokers.lock().insert(node, Arc::clone(&broker));
        let heartbeats = task::spawn("heartbeats", async move { broker.watch_peers().await });
        if let Some(former) = self.heartbeats.lock().insert(node, heartbeats) {
            former.abort();
        }
    }

    fn at(&self, node: u64) -> Arc<Broker> {
        Arc::clone(&self.brokers.lock()[&node])
    }

    fn listen(&self, channel: &'static str) -> Listener {
        let closing = CancellationToken::new();
        let mut subscriber = self.at(3).subscriber(closing.clone());
        subscriber.subscribe(ChannelKind::Plain, &[channel.into()]).unwrap();
        Listener(subscriber, closing)
    }

    fn cut(&self, one: u64, other: u64) {
        self.cuts.lock().extend([(one, other), (other, one)]);
    }

    fn isolate(&self, node: u64) {
        (1..=3).for_each(|other| self.cut(node, other));
    }

    async fn heal(&self) {
        self.cuts.lock().clear();
        sleep(2 * INTERVAL).await;
    }

    /// The first commit of a new leader.
    async fn take_over(&self, node: u64, number: usize) {
        let takeover = self.at(node).take_over(SHARD, now());
        while !takeover.has_ended().await {
            sleep(Duration::from_millis(10)).await;
        }
        self.begin_commit(node).await.publish(&[message(number)]).wait().await;
    }

    async fn begin_commit(&self, node: u64) -> PendingCommit {
        self.at(node).begin_commit(vec![SHARD], &[]).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_away_gets_the_messages_of_all_others_in_their_order() {
    let (mesh, listener) = Mesh::start().await;
    mesh.isolate(3);
    for number in 1..=60 {
        mesh.at(1 + number as u64 % 2).publish(&[message(number)]).await;
        sleep(Duration::from_millis(100)).await;
    }
    mesh.heal().await;
    assert_eq!(listener.take(), Some(Vec::from_iter(1..=60)));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_skipped_publishes_after_the_messages_that_it_still_lacks() {
    let (mesh, listener) = Mesh::start().await;
    mesh.isolate(3);
    sleep(3 * INTERVAL).await;
    mesh.at(1).publish(&[message(1)]).await;
    mesh.cuts.lock().retain(|(from, _)| *from != 3);
    mesh.at(3).publish(&[message(2)]).await;
    mesh.at(1).publish(&[message(3)]).await;
    mesh.at(3).publish(&[message(4)]).await;
    mesh.heal().await;
    assert_eq!(listener.take(), Some(vec![1, 2, 3, 4]));
}

/// One application publishes at node 1, or runs a script there, and then publishes at node 3.
#[tokio::test(start_paused = true)]
async fn a_publisher_that_changes_to_a_node_that_was_just_cut_off_keeps_its_order() {
    let cuts = [vec![(1, 3), (3, 1)], vec![(1, 3), (3, 1), (2, 3), (3, 2)], vec![(1, 3), (1, 2)]];
    for cut in cuts {
        let (mesh, listener) = Mesh::start().await;
        mesh.cuts.lock().extend(&cut);
        let application = async {
            mesh.begin_commit(1).await.publish(&[message(1)]).wait().await;
            mesh.at(3).publish(&[message(2)]).await;
        };
        let network = async {
            sleep(PREDECESSOR_WAIT / 2).await;
            assert_eq!(listener.take(), Some(Vec::new()), "{cut:?}");
            mesh.heal().await;
        };
        futures_util::future::join(application, network).await;
        assert_eq!(listener.take(), Some(vec![1, 2]), "{cut:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_first_publisher_of_a_node_waits_for_a_majority_too() {
    let mesh = Arc::new(Mesh::default());
    mesh.isolate(1);
    (1..=3).for_each(|node| mesh.launch(node));
    let listener = mesh.listen("c");
    sleep(2 * INTERVAL).await;
    let application = async {
        mesh.at(1).publish(&[message(1)]).await;
        mesh.at(2).publish(&[message(2)]).await;
    };
    let network = async {
        sleep(PREDECESSOR_WAIT / 2).await;
        mesh.heal().await;
    };
    futures_util::future::join(application, network).await;
    assert_eq!(listener.take(), Some(vec![1, 2]));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_just_got_its_routing_table_asks_before_it_publishes() {
    let (mesh, _) = Mesh::start().await;
    mesh.at(3).shutdown().await;
    mesh.cuts.lock().extend([(1, 3), (2, 3)]);
    let (routing, table) = watch::channel(Arc::default());
    mesh.launch_with(3, table);
    let listener = mesh.listen("c");
    sleep(Duration::from_millis(10)).await;
    routing.send_if_modified(|known| {
        *known = Mesh::table();
        true
    });
    mesh.at(1).publish(&[message(1)]).await;
    mesh.at(3).publish(&[message(2)]).await;
    mesh.heal().await;
    assert_eq!(listener.take(), Some(vec![1, 2]));
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_majority_closes_its_subscribers_before_it_publishes() {
    let (mesh, listener) = Mesh::start().await;
    mesh.cuts.lock().extend([(3, 1), (3, 2)]);
    sleep(2 * LEASE).await;
    let peers = async {
        loop {
            mesh.at(1).publish(&[message(1)]).await;
            sleep(INTERVAL).await;
        }
    };
    let (third, own, began) = (mesh.at(3), [message(2)], now());
    tokio::select! {
        () = peers => {}
        _ = third.publish(&own) => {}
    }
    assert!(listener.is_closed() && now() < began + 3 * PATIENCE);
}

#[tokio::test(start_paused = true)]
async fn a_lost_node_delays_the_publishers_of_the_others_once() {
    let (mesh, listener) = Mesh::start().await;
    mesh.isolate(1);
    let began = now();
    for number in 1..=20 {
        mesh.at(2 + number as u64 % 2).publish(&[message(number)]).await;
    }
    assert!(now() < began + LEASE + INTERVAL);
    assert_eq!(listener.take(), Some(Vec::from_iter(1..=20)));
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_shows_a_dropped_message_that_no_other_follows() {
    let (mesh, listener) = Mesh::start().await;
    mesh.cuts.lock().insert((1, 3));
    mesh.at(1).publish(&[message(1)]).await;
    sleep(PATIENCE / 2).await;
    let later = mesh.listen("c");
    assert!(!listener.is_closed());
    sleep(PATIENCE).await;
    assert!(listener.is_closed() && !later.is_closed());
}

#[tokio::test(start_paused = true)]
async fn a_crash_is_a_gap_and_a_graceful_restart_is_none() {
    let (mesh, listener) = Mesh::start().await;
    let local = ["__keyevent@0__:del", "+switch-master"].map(|channel| mesh.listen(channel));
    mesh.at(1).shutdown().await;
    mesh.isolate(1);
    sleep(2 * PATIENCE).await;
    mesh.take_over(2, 1).await;
    mesh.launch(1);
    mesh.heal().await;
    mesh.at(1).publish(&[message(2)]).await;
    assert_eq!(listener.take(), Some(vec![1, 2]));

    mesh.launch(1);
    sleep(Duration::from_millis(10)).await;
    let later = mesh.listen("c");
    sleep(2 * INTERVAL).await;
    assert!(listener.is_closed() && !later.is_closed());
    assert!(!local.iter().any(Listener::is_closed));
}

/// Node 1 restarts gracefully while it is cut from node 3. A client publishes at node 1, and after `pause` at node 3.
async fn publish_at_a_restarted_node_and_then_at_a_cut_one(pause: Duration) -> Option<Vec<usize>> {
    let (mesh, listener) = Mesh::start().await;
    mesh.at(1).shutdown().await;
    mesh.cut(1, 3);
    mesh.launch(1);
    mesh.at(1).publish(&[message(1)]).await;
    sleep(pause).await;
    mesh.at(3).publish(&[message(2)]).await;
    mesh.heal().await;
    listener.take()
}

#[tokio::test(start_paused = true)]
async fn a_message_follows_those_of_a_run_that_only_a_peer_has_heard() {
    for pause in [2 * INTERVAL, Duration::ZERO] {
        let received = publish_at_a_restarted_node_and_then_at_a_cut_one(pause).await;
        assert_eq!(received, Some(vec![1, 2]), "{pause:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_restarted_node_neither_waits_for_ended_runs_nor_delivers_older_messages() {
    let (mesh, _) = Mesh::start().await;
    mesh.at(3).publish(&[message(1)]).await;
    mesh.isolate(3);
    mesh.at(2).publish(&[message(2)]).await;
    sleep(INTERVAL).await;
    [1, 3].into_iter().for_each(|node| mesh.launch(node));
    let listener = mesh.listen("c");
    mesh.heal().await;
    sleep(INTERVAL).await;
    mesh.at(2).publish(&[message(3)]).await;
    assert_eq!(listener.take(), Some(vec![3]));
}

#[tokio::test(start_paused = true)]
async fn a_silent_node_is_one_gap_and_its_late_messages_are_another() {
    let (mesh, listener) = Mesh::start().await;
    mesh.isolate(1);
    sleep(PATIENCE + 3 * INTERVAL).await;
    assert!(listener.is_closed());
    let second = mesh.listen("c");
    sleep(2 * PATIENCE).await;
    mesh.at(1).publish(&[message(1)]).await;
    assert!(!second.is_closed());
    mesh.heal().await;
    assert!(second.is_closed());
    let third = mesh.listen("c");
    mesh.at(1).publish(&[message(2)]).await;
    assert_eq!(third.take(), Some(vec![2]));
}

#[tokio::test(start_paused = true)]
async fn no_message_passes_one_that_never_arrives_and_no_publisher_waits_for_that() {
    let (mesh, listener) = Mesh::start().await;
    mesh.cut(1, 3);
    mesh.at(1).publish(&[message(1)]).await;
    let began = now();
    mesh.at(2).publish(&[message(2)]).await;
    mesh.at(3).publish(&[message(3)]).await;
    // The first waits for the lease of node 3, the second also for its delivery, and the third for that alone.
    assert!(now() < began + 2 * (LEASE + LATE) + INTERVAL);
    assert_eq!(listener.take(), Some(Vec::new()));
    sleep(PREDECESSOR_WAIT).await;
    assert!(listener.is_closed());
}

#[tokio::test(start_paused = true)]
async fn a_new_subscriber_is_closed_when_a_node_that_was_given_up_publishes_to_others() {
    let (mesh, _) = Mesh::start().await;
    mesh.cut(1, 3);
    mesh.take_over(3, 1).await;
    sleep(2 * INTERVAL).await;
    let listener = mesh.listen("c");
    mesh.at(2).publish(&[message(2)]).await;
    assert_eq!(listener.take(), Some(vec![2]));
    mesh.at(1).publish(&[message(3)]).await;
    mesh.at(2).publish(&[message(4)]).await;
    assert!(listener.is_closed());
}

#[tokio::test(start_paused = true)]
async fn a_commit_without_a_known_outcome_is_a_gap() {
    let (mesh, listener) = Mesh::start().await;
    mesh.begin_commit(1).await.abort();
    mesh.begin_commit(1).await.publish(&[message(1)]).wait().await;
    assert_eq!(listener.take(), Some(vec![1]));
    drop(mesh.begin_commit(1).await);
    sleep(LATE).await;
    assert!(listener.is_closed());
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_sends_its_messages_after_those_of_the_old_one() {
    let (mesh, listener) = Mesh::start().await;
    let pending = mesh.begin_commit(1).await;
    let old_leader = async {
        sleep(COMMITS_WAIT / 2).await;
        pending.publish(&[message(1)]).wait().await;
    };
    futures_util::future::join(old_leader, mesh.take_over(2, 2)).await;
    assert_eq!(listener.take(), Some(vec![1, 2]));
}

#[tokio::test(start_paused = true)]
async fn the_client_of_a_retried_script_publishes_after_a_gap_if_the_old_leader_is_silent() {
    let (mesh, listener) = Mesh::start().await;
    mesh.at(2).follow_all_commits().await;
    assert!(!listener.is_closed());
    mesh.isolate(1);
    mesh.at(2).follow_all_commits().await;
    mesh.at(2).publish(&[message(2)]).await;
    assert!(listener.is_closed());
}

#[tokio::test(start_paused = true)]
async fn a_takeover_waits_for_no_commit_that_begins_after_it() {
    let (mesh, listener) = Mesh::start().await;
    let earlier = mesh.begin_commit(1).await;
    let takeover = mesh.at(2).take_over(SHARD, now());
    assert!(!takeover.has_ended().await);
    let _later = mesh.begin_commit(1).await;
    earlier.abort();
    sleep(COMMITS_WAIT / 2).await;
    assert!(takeover.has_ended().await && !listener.is_closed());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_was_down_from_the_start_is_no_gap() {
    let mesh = Arc::new(Mesh::default());
    mesh.isolate(1);
    (2..=3).for_each(|node| mesh.launch(node));
    let listener = mesh.listen("c");
    sleep(2 * PATIENCE).await;
    mesh.take_over(2, 1).await;
    assert_eq!(listener.take(), Some(vec![1]));
}

#[tokio::test(start_paused = true)]
async fn a_silent_old_leader_is_a_gap_and_its_messages_never_follow_newer_ones() {
    let (mesh, listener) = Mesh::start().await;
    let pending = mesh.begin_commit(1).await;
    mesh.isolate(1);
    sleep(INTERVAL).await;
    mesh.take_over(2, 2).await;
    assert!(listener.is_closed());
    let second = mesh.listen("c");
    mesh.take_over(2, 3).await;
    mesh.heal().await;
    assert_eq!(second.take(), Some(vec![3]));
    pending.publish(&[message(1)]).wait().await;
    sleep(LATE).await;
    assert!(second.is_closed());
}

#[tokio::test(start_paused = true)]
async fn an_old_leader_keeps_its_overtaken_messages_from_its_own_subscribers() {
    for away in [INTERVAL, 2 * PATIENCE] {
        let (mesh, _) = Mesh::start().await;
        let pending = mesh.begin_commit(3).await;
        mesh.isolate(3);
        sleep(INTERVAL).await;
        mesh.take_over(2, 2).await;
        sleep(away).await;
        mesh.heal().await;
        let listener = mesh.listen("c");
        mesh.take_over(2, 3).await;
        assert_eq!(listener.take(), Some(vec![3]));
        pending.publish(&[message(1)]).wait().await;
        sleep(LATE).await;
        assert!(listener.is_closed(), "{away:?}");
    }
}
