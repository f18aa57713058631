//! openraft's network over the peer transport.

mod leases;
mod log_retention;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::{BoxFuture, Either, select};
use futures_util::stream::{AbortHandle, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use raftcache_base::runtime::clock::{Instant, now};
use raftcache_base::transport::{self, FrameKind, SharedTransport};
use raftcache_core::testing::mutant::{Safeguard, fails_early, is_disabled};
use raftcache_core::text::units::time::millis;
use raftcache_core::types::{GroupId, LogKey, NodeId, ReplicaId};
use raftcache_storage::snapshot::files::SnapshotFiles;

use self::leases::{FollowerLease, LeaseDemand};
use crate::apply::state_machine::StateMachine;
use crate::election::promises::Promises;
use crate::election::quorum::{QuorumTracker, majority_time};
use crate::formats::frame_codec::{
    AppendExtras, LifeClock, addressed, decode, decode_append_response, encode, encode_append,
};
use crate::log::entry_codec::encode_vote;
use crate::log::store::LogStore;
use crate::log_clock::LogClock;
use crate::messages::{AppendResponse, RequestVote};
use crate::replication::acknowledged::Acknowledged;
use crate::replication::append_pipeline::AppendPipeline;
use crate::replication::copies::Copies;
use crate::replication::digests::Digests;
use crate::replication::follower_pacing::FollowerPacing;
use crate::replication::lost_replicas::{LostReplica, LostReplicas, WHAT_SHORTENED};
use crate::replication::send_rate::SendRate;
use crate::safeguards::RaftSafeguards as _;
use crate::settings::RaftSettings;
use crate::snapshot::build::BuildStatus;
use crate::snapshot::data::{SnapshotData, SnapshotOf, stored_file};
use crate::snapshot::send::send_snapshot;
use crate::types::{LogId, ReplicaNode, TypeConfig, Vote, first_log_id, term_of};

pub(crate) type Rpc<T> = Result<T, RPCError<TypeConfig>>;

/// State shared by all connections of one replica.
#[derive(Clone)]
pub struct NetworkContext {
    own: ReplicaId,
    pub(crate) group: GroupId,
    pub(crate) transport: SharedTransport,
    pub(crate) files: Arc<SnapshotFiles>,
    pub(crate) builds: Arc<BuildStatus>,
    pub(crate) send_rate: SendRate,
    pub(crate) copies: Arc<Copies>,
    pub(crate) digests: Arc<Digests>,
    /// Appends in flight to one follower.
    pub(crate) appends_in_flight: usize,
    /// Log id up to which this replica's machine is applied.
    pub(crate) applied: Arc<dyn Fn() -> Option<LogId> + Send + Sync>,
    /// This replica's log: a stream sees in it whether entries are on their way.
    pub(crate) log: LogStore,
    /// Longest wait for the answer to an append that carries entries.
    pub(crate) append_timeout: Duration,
    /// How long a leader without responses goes on renewing promises. The followers' time-outs begin only then.
    check_quorum_after: Duration,
    /// Log time, the node's boot clock, and who votes.
    pub(crate) clock: Arc<LogClock>,
    /// Lists followers whose log is shorter than what they acknowledged.
    lost: LostReplicas,
    pub(crate) quorum: Arc<QuorumTracker>,
    pub(crate) pacing: Arc<FollowerPacing>,
    /// See `Replica::announced_commit`.
    pub(crate) announced_commit: Arc<AtomicU64>,
    /// Held for moments.
    followers: Arc<Mutex<BTreeMap<ReplicaId, Arc<FollowerLock>>>>,
    pub(crate) lease_demand: Arc<LeaseDemand>,
    /// When the last flush for `WAITAOF` began. A tokio lock: held during the flush, so that callers share the next.
    pub(crate) flushed_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
    /// This replica's promises as a voter. Held for moments.
    pub(crate) promises: Arc<Mutex<Promises<Instant>>>,
}

/// Held for moments.
type FollowerLock = Mutex<FollowerState>;

/// The leader's record of one follower, from its responses.
#[derive(Debug, Default)]
struct FollowerState {
    /// Newest clock it answered with, in the life that it answered in last.
    clock: LifeClock,
    /// The follower would rather not lead.
    reluctant: bool,
    has_log_time: bool,
    /// It did not answer the last heartbeat in time. As a leader it might hear nobody in time either.
    missed_heartbeat: bool,
    /// Its log is shorter than what it acknowledged. Stays: its id is lost.
    shortened: bool,
    /// Kept across the follower's restarts.
    acknowledged: Acknowledged,
    /// The term and send time of the newest append that the follower acknowledged, in microseconds of the boot clock.
    /// That clock counts through a suspend, as the promises of the others do.
    acked: Option<(u64, u64)>,
    lease: FollowerLease,
    /// The term and send time of the first append since the follower's last answer.
    unanswered: Option<(u64, Instant)>,
    /// The term and send time of the first append since the follower's last answer that can count for a majority.
    /// A refusal cannot count, nor can an answer from a shortened log.
    uncounted: Option<(u64, Instant)>,
    /// Index of the snapshot from which the follower is catching up. It needs the log from there.
    catches_up_from: Option<u64>,
    /// Ends the stream that has carried entries last.
    entry_stream: Option<AbortHandle>,
}

/// Retains the log for a follower while a snapshot is sent. A drop before `arrived` releases the log: the follower will
/// get another snapshot.
struct SnapshotGuard<'a> {
    follower: &'a FollowerLock,
    arrived: bool,
}

impl<'a> SnapshotGuard<'a> {
    fn new(follower: &'a FollowerLock, last: Option<LogId>) -> Self {
        follower.lock().catches_up_from = last.map(|id| id.index);
        SnapshotGuard { follower, arrived: false }
    }

    fn arrived(mut self) {
        self.arrived = true;
    }
}

impl Drop for SnapshotGuard<'_> {
    fn drop(&mut self) {
        if !self.arrived {
            self.follower.lock().catches_up_from = None;
        }
    }
}

impl FollowerState {
    /// Takes an answer that counts, to an append up to `last` that was sent at `asked_us` of the boot clock.
    fn count(&mut self, response: &AppendResponse, term: u64, last: Option<LogId>, asked_us: u64) {
        self.uncounted = None;
        if response.is_success() {
            self.acknowledged.answered(term, last);
            self.acked = self.acked.max(Some((term, asked_us)));
        }
    }

    /// Keeps the newest clock. One of another life replaces it, as a restart resets the clock.
    fn update_clock(&mut self, clock: LifeClock) {
        let began_again = clock.life != self.clock.life && !is_disabled(Safeguard::EchoOfThisLife);
        if began_again || clock.ms > self.clock.ms {
            self.clock = clock;
        }
    }
}

impl NetworkContext {
    pub(crate) fn new(
        key: LogKey,
        (transport, send_rate, copies): (SharedTransport, SendRate, Copies),
        (files, builds): (Arc<SnapshotFiles>, Arc<BuildStatus>),
        digests: Arc<Digests>,
        applied: Arc<dyn Fn() -> Option<LogId> + Send + Sync>,
        log: LogStore,
        (lost, clock, settings): (LostReplicas, Arc<LogClock>, &RaftSettings),
    ) -> Self {
        NetworkContext {
            own: key.replica,
            group: key.group,
            pacing: Arc::new(FollowerPacing::new(key, log.clone(), Arc::clone(&clock))),
            transport,
            files,
            builds,
            send_rate,
            copies: Arc::new(copies),
            digests,
            applied,
            log,
            appends_in_flight: settings.appends_in_flight,
            append_timeout: settings.election_min,
            check_quorum_after: settings.check_quorum_after(),
            clock,
            lost,
            quorum: Arc::default(),
            announced_commit: Arc::default(),
            followers: Arc::default(),
            flushed_at: Arc::default(),
            lease_demand: Arc::default(),
            promises: Arc::new(Mutex::new(Promises::new(now()))),
        }
    }

    /// Age of the newest append that a majority acknowledged to this replica as the leader of `term`, from its send
    /// time. Unlike openraft's `last_quorum_acked`, it counts through a suspend.
    pub(crate) fn quorum_age(&self, term: u64) -> Option<Duration> {
        let at = self.clock.boot_us();
        let followers = self.followers.lock();
        let acked = |id: &ReplicaId| match followers.get(id) {
            _ if *id == self.own => Some(at),
            Some(follower) => follower.lock().acked.filter(|of| of.0 == term).map(|of| of.1),
            None => None,
        };
        let newest = self.clock.with_voters(|halves| majority_time(halves, acked))?;
        Some(Duration::from_micros(at.saturating_sub(newest)))
    }

    /// The age of the newest append that a majority acknowledged (`quorum_age`), rounded up because it is an upper bound.
    pub(crate) fn quorum_age_ms(&self, term: u64) -> Option<u64> {
        u64::try_from(self.quorum_age(term)?.as_micros().div_ceil(1_000)).ok()
    }

    /// True if `follower` answers the leader of `term`, but too few others do for a majority. Appends would renew a
    /// promise that keeps it from electing with those. The silent followers still get appends, so this ends when they
    /// answer.
    ///
    /// False while it lacks entries: the voters in its log may have to show that the group has lost its majority.
    fn holds_back_an_election(&self, term: u64, follower: ReplicaId) -> bool {
        let (at, last) = (now(), self.log.last_index());
        let followers = self.followers.lock();
        if followers.get(&follower).is_none_or(|state| state.lock().acknowledged.index() < last)
            || is_disabled(Safeguard::CheckQuorum)
        {
            return false;
        }
        let answers = |id: &ReplicaId| {
            let uncounted = followers.get(id).and_then(|state| state.lock().uncounted);
            uncounted.is_none_or(|(of, sent)| of != term || at - sent < self.append_timeout)
        };
        let is_silent = |half: &BTreeSet<ReplicaId>| {
            half.iter().filter(|id| answers(id)).count() <= half.len() / 2
        };
        answers(&follower) && self.clock.with_voters(|halves| halves.iter().any(is_silent))
    }

    fn follower(&self, target: ReplicaId) -> Arc<FollowerLock> {
        Arc::clone(self.followers.lock().entry(target).or_default())
    }

    /// True if the follower did not answer the last heartbeat in time.
    pub(crate) fn missed_heartbeat(&self, target: ReplicaId) -> bool {
        self.followers.lock().get(&target).is_some_and(|state| state.lock().missed_heartbeat)
    }

    /// True if the follower said last that it does not want to lead, or must not any more.
    pub(crate) fn is_reluctant(&self, target: ReplicaId) -> bool {
        let follower = self.followers.lock().get(&target).cloned();
        follower.is_some_and(|follower| {
            let state = follower.lock();
            state.reluctant || state.shortened
        })
    }
}

/// Makes connections to peers' replicas.
pub struct NetworkFactory<M> {
    pub(crate) context: NetworkContext,
    pub(crate) machine: PhantomData<fn() -> M>,
}

impl<M: StateMachine> RaftNetworkFactory<TypeConfig> for NetworkFactory<M> {
    type Network = PeerNetwork<M>;

    async fn new_client(&mut self, target: ReplicaId, node: &ReplicaNode) -> Self::Network {
        PeerNetwork {
            follower: self.context.follower(target),
            context: self.context.clone(),
            node: node.node,
            target,
            machine: PhantomData,
        }
    }
}

/// One replica of a peer.
pub struct PeerNetwork<M> {
    pub(crate) context: NetworkContext,
    pub(crate) node: NodeId,
    pub(crate) target: ReplicaId,
    follower: Arc<FollowerLock>,
    machine: PhantomData<fn() -> M>,
}

fn unreachable_peer(error: &(impl std::error::Error + 'static)) -> RPCError<TypeConfig> {
    // Always `Unreachable`, whose back-off keeps a dead follower from costing a core.
    RPCError::Unreachable(Unreachable::new(error))
}

pub(crate) fn unreachable_because(why: &'static str) -> RPCError<TypeConfig> {
    unreachable_peer(&io::Error::other(why))
}

impl<M: StateMachine> PeerNetwork<M> {
    async fn call(
        &self,
        kind: FrameKind,
        payload: bytes::Bytes,
        timeout: Duration,
    ) -> Rpc<bytes::Bytes> {
        self.context
            .transport
            .call(
                self.node,
                self.context.group,
                kind,
                addressed(self.target, &payload),
                now() + timeout,
            )
            .await
            .map_err(|e| unreachable_peer(&e))
    }

    /// Whether the follower's last answer had an estimate of log time. Without one, a failover takes longer.
    pub(crate) fn has_log_time(&self) -> bool {
        self.follower.lock().has_log_time
    }

    /// The extra fields of an append of the leader of `term`.
    fn extras(&self, term: u64) -> AppendExtras {
        // In this order: what this leader has applied by now holds every write it acknowledged
        // before the follower's clock showed the echo. A leader that has applied nothing of its
        // own term may not know yet what its predecessor acknowledged.
        let (echo, promise_ms) = {
            let state = self.follower.lock();
            (state.clock, self.context.lease_demand.promise_ms(&state.lease))
        };
        let quorum_age_ms = self.context.quorum_age_ms(term);
        let applied = (self.context.applied)();
        let (applied_term, complete_index) = applied.map_or((0, 0), |id| (term_of(&id), id.index));
        let leads = applied_term == term;
        AppendExtras {
            echo,
            quorum_age_ms: quorum_age_ms.filter(|_| leads).unwrap_or(u64::MAX),
            complete_index,
            elapsed_us: self.context.clock.boot_us(),
            log_time: self.context.clock.leader_log_time(term, self.target),
            acknowledged: self.follower.lock().acknowledged.must_hold(term, applied),
            checkpoint: self.context.digests.newest(),
            promise_ms,
        }
    }

    /// Sends the frame of an append. A leader that hears neither this follower nor a majority first asks whether an
    /// answer would arrive, by a frame that renews no promise. openraft's leader never steps down by itself: behind a
    /// one-way partition its appends would keep a healthy majority from electing, for ever (etcd's CheckQuorum;
    /// Ongaro 2014, section 6.2). The same goes for answers that come later than `timeout`: they count for
    /// nothing, so openraft takes no writes.
    fn call_append(
        &self,
        vote: &Vote,
        frame: transport::Pieces,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, transport::Error>> {
        let (context, term, at) = (&self.context, vote.leader_id.term, now());
        let (node, group) = (self.node, context.group);
        let late = is_disabled(Safeguard::DeafSoon);
        let limit = if late { context.append_timeout } else { context.check_quorum_after };
        let silent = {
            let mut state = self.follower.lock();
            state.uncounted = state.uncounted.filter(|(of, _)| *of == term).or(Some((term, at)));
            state.unanswered.take_if(|(of, _)| *of != term);
            at - state.unanswered.get_or_insert((term, at)).1
        };
        if silent < limit || context.quorum_age(term).is_some_and(|age| age < limit) {
            return context.transport.call_vectored(
                node,
                group,
                FrameKind::Append,
                frame,
                at + timeout,
            );
        }
        let (transport, follower) = (Arc::clone(&context.transport), Arc::clone(&self.follower));
        let question = addressed(self.target, &encode_vote(vote));
        let asked = transport.call(node, group, FrameKind::Confirm, question, at + timeout);
        Box::pin(async move {
            match asked.await {
                Ok(_) | Err(transport::Error::Refused { .. }) => follower.lock().unanswered = None,
                Err(error) => return Err(error),
            }
            transport.call_vectored(node, group, FrameKind::Append, frame, now() + timeout).await
        })
    }

    /// Queues an append; the answer comes with the returned future.
    pub(crate) fn send_append(
        &self,
        request: &AppendEntriesRequest<TypeConfig>,
        soft_ttl: Duration,
    ) -> BoxFuture<'static, Rpc<AppendResult<TypeConfig>>> {
        let timeout = match request.entries.is_empty() {
            _ if is_disabled(Safeguard::AppendTimeout) => Duration::from_secs(86_400),
            true => soft_ttl,
            false => self.context.append_timeout,
        };
        let term = request.vote.leader_id.term;
        let prev = request.prev_log_id;
        let last = request.last_log_id();
        let extras = self.extras(term);
        let is_doubted = extras.quorum_age_ms >= millis(self.context.append_timeout);
        if is_doubted && last == prev && self.context.holds_back_an_election(term, self.target) {
            return Box::pin(async { Err(unreachable_because("no majority answers this leader")) });
        }
        let committed = request.leader_commit.map_or(0, |id| id.index);
        self.context.announced_commit.fetch_max(committed, Ordering::AcqRel);
        let frame = encode_append(self.target, request, extras);
        let call = self.call_append(&request.vote, frame, timeout);
        let (follower, lost) = (Arc::clone(&self.follower), self.context.lost.clone());
        let (key, node) = (LogKey { group: self.context.group, replica: self.target }, self.node);
        let (clock, asked_us) = (Arc::clone(&self.context.clock), extras.elapsed_us);
        Box::pin(async move {
            let answered = call.await;
            if last == prev {
                follower.lock().missed_heartbeat = answered.is_err();
            }
            let bytes = answered.map_err(|e| unreachable_peer(&e))?;
            let (response, answer) =
                decode_append_response(bytes).map_err(|e| unreachable_peer(&e))?;
            // It had acknowledged `prev` before this append was sent, so no later one overtook it.
            let conflict = matches!(response, AppendResponse::Conflict);
            let lacks = conflict && prev.is_some() && prev <= extras.acknowledged;
            let shortened = {
                let mut state = follower.lock();
                state.unanswered = None;
                state.update_clock(answer.clock);
                state.reluctant = answer.reluctant;
                state.has_log_time = answer.estimate_us.is_some();
                state.shortened |= answer.shortened || lacks;
                if !state.shortened {
                    state.count(&response, term, last, asked_us);
                    if response.is_success() {
                        state.lease.on_acknowledged(
                            term,
                            asked_us,
                            clock.boot_us(),
                            answer.promise_ms,
                        );
                    }
                }
                state.shortened
            };
            if shortened && !is_disabled(Safeguard::ShortenedLog) {
                // None of its responses may count: openraft sees it as unreachable and retries with back-off.
                lost.report(key, LostReplica { node, why: WHAT_SHORTENED.to_owned() });
                return Err(unreachable_because(WHAT_SHORTENED));
            }
            if !matches!(response, AppendResponse::HigherVote(_)) {
                clock.on_append_response(term, key.replica, &answer, asked_us);
            }
            let result = response.into_result(prev, last);
            result.ok_or_else(|| unreachable_because("a conflict with an empty log"))
        })
    }
}

impl<M: StateMachine> RaftNetworkV2<TypeConfig> for PeerNetwork<M> {
    type SnapshotData = SnapshotData<M>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<AppendResult<TypeConfig>> {
        self.send_append(&request, option.soft_ttl()).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if fails_early(self.node) {
            return Box::pin(async {
                Err(unreachable_because("failed before a request was taken"))
            });
        }
        let answers = AppendPipeline::new(self, input, option.soft_ttl()).answers();
        Box::pin(async move { Ok(answers) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        let request = RequestVote::from(request);
        let is_early = request.leadership_transfer
            && self.context.promises.lock().has_joined(request.vote.leader_id.term)
            && !is_disabled(Safeguard::EarlyVotesMarked);
        let kind = if is_early { FrameKind::EarlyVote } else { FrameKind::Vote };
        let frame = match self.context.log.oldest() {
            // The voter may not know the members yet: `replica/first_vote.rs`.
            Some(entry) if request.last_log_id == Some(first_log_id()) => encode(&(request, entry)),
            _ => encode(&request),
        };
        let bytes = self.call(kind, frame, option.soft_ttl()).await?;
        self.context.quorum.on_voter_contact(self.target);
        decode(&bytes, "vote response").map_err(|e| unreachable_peer(&e))
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<VoteResponse<TypeConfig>> {
        if is_disabled(Safeguard::PreVote) {
            return Ok(VoteResponse::new(request.vote, None, true));
        }
        let request = RequestVote::from(request);
        // An unreachable peer is an error, never a grant.
        let bytes = self.call(FrameKind::PreVote, encode(&request), option.soft_ttl()).await?;
        self.context.quorum.on_voter_contact(self.target);
        decode(&bytes, "pre-vote response").map_err(|e| unreachable_peer(&e))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<M>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // `Unreachable` backs off: an immediate retry would fail again.
        let failed = |error: io::Error| StreamingError::Unreachable(Unreachable::new(&error));
        let (context, peer) = (self.context.clone(), (self.node, self.target));
        let own = LogKey { group: context.group, replica: context.own };
        let (meta, ttl) = (snapshot.meta.clone(), option.soft_ttl());
        let send = async move {
            let stored = stored_file(&context.files, own, snapshot).await;
            let stored = stored.inspect_err(|error| context.builds.on_read_failed(error));
            let (meta, file) = stored.map_err(failed)?;
            send_snapshot(context, peer, vote, &meta, file, ttl).await
        };
        let sending = SnapshotGuard::new(&self.follower, meta.last_log_id);
        let mut cancel = std::pin::pin!(cancel);
        let sent = match select(cancel.as_mut(), std::pin::pin!(send)).await {
            Either::Left((closed, _)) => return Err(StreamingError::Closed(closed)),
            Either::Right((sent, _)) => sent,
        };
        if sent.is_err() && self.context.log.early_purge_bytes().is_some() {
            drop(sending);
            return match select(cancel, Box::pin(self.context.wait_until_running(peer, vote))).await
            {
                Either::Left((closed, _)) => Err(StreamingError::Closed(closed)),
                Either::Right(_) => sent,
            };
        }
        let sent = sent?;
        sending.arrived();
        if sent.vote == vote {
            let term = vote.leader_id.term;
            self.follower.lock().acknowledged.answered(term, meta.last_log_id);
        }
        Ok(sent)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        if is_disabled(Safeguard::TransferLeader) {
            return Err(unreachable_because("not implemented"));
        }
        self.context.pacing.on_hand_over(request.from_leader().leader_id.term);
        let bytes =
            self.call(FrameKind::TransferLeader, encode(&request), option.soft_ttl()).await?;
        decode(&bytes, "transfer response").map_err(|e| unreachable_peer(&e))
    }
}
