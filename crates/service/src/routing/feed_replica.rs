//! The feed's interface to a local replica.

use futures_util::future::BoxFuture;
use raftcache_base::runtime::clock::Instant;
use raftcache_core::cluster::table::ShardPlacement;
use raftcache_core::feed::{FeedReply, FeedRequest, Point, TreeReply, TreeRequest};
use raftcache_core::shard::unfilled::Unfilled;
use raftcache_core::types::{Error, FeedMode, Reason};
use raftcache_raft::shard_group::ShardGroup;

/// The ring of a shard's replica on this node.
pub trait FeedReplica: Send + Sync {
    /// False for a replica of another generation, whose log indexes mean something else.
    fn belongs_to(&self, placement: &ShardPlacement) -> bool;

    /// The point after the last applied entry.
    fn end(&self) -> Point;

    /// Waits until the entry of this point is applied.
    fn wait_applied(&self, point: Point) -> BoxFuture<'_, ()>;

    /// Waits for the end of a long entry. During one, `read_feed` fails and `read_tree` blocks.
    fn wait_free(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }

    /// See [`ShardGroup::prepare_feed`].
    fn prepare(
        &self,
        mode: FeedMode,
        confirm: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), Error>>;

    /// Reads the ring, without the effects on stored keys that are not wanted.
    fn read_feed(
        &self,
        request: &FeedRequest,
        is_wanted: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Unfilled<FeedReply>, Error>;

    /// Reads the cold values of a reply.
    fn fill_listing(&self, reply: Unfilled<FeedReply>) -> BoxFuture<'_, Result<FeedReply, Error>>;

    fn read_tree(&self, request: &TreeRequest) -> Result<TreeReply, Error>;
}

impl FeedReplica for ShardGroup {
    fn belongs_to(&self, placement: &ShardPlacement) -> bool {
        let own = self.replica().key().replica;
        placement.all().any(|placed| placed.replica == own)
    }

    fn end(&self) -> Point {
        Point::after_entry(self.replica().applied_index())
    }

    fn wait_applied(&self, point: Point) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.replica().applied_past(point.index.saturating_sub(1)).await;
        })
    }

    fn wait_free(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.replica().machine_free())
    }

    fn prepare(
        &self,
        mode: FeedMode,
        confirm: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(self.prepare_feed(mode, confirm, deadline))
    }

    fn read_feed(
        &self,
        request: &FeedRequest,
        is_wanted: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<Unfilled<FeedReply>, Error> {
        let index = self.replica().applied_index();
        let reply =
            self.replica().try_with_machine(|machine| machine.read_feed_where(request, is_wanted));
        let reply = reply.ok_or(Reason::NotReady)?;
        self.replica().check_not_vacated(index)?;
        // Checked after the read: a stopped replica may hold uncommitted entries.
        self.replica().check_running().map(|()| reply)
    }

    fn fill_listing(&self, reply: Unfilled<FeedReply>) -> BoxFuture<'_, Result<FeedReply, Error>> {
        Box::pin(self.replica().fill_stream(reply))
    }

    fn read_tree(&self, request: &TreeRequest) -> Result<TreeReply, Error> {
        let index = self.replica().applied_index();
        let reply = self.replica().with_machine(|machine| machine.read_tree(request));
        self.replica().check_not_vacated(index)?;
        self.replica().check_running().map(|()| reply)
    }
}
