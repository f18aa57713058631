//! One arranged history for each safeguard of sequences. The checker must accept it with the safeguard, and only with it.

use raftcache_base::transport::FrameKind;
use raftcache_core::testing::mutant::{Safeguard, disable};
use raftcache_core::types::NodeId;
use raftcache_front::safeguards::FrontSafeguards as _;
use raftcache_service::safeguards::ServiceSafeguards as _;
use tokio::time::sleep;

use super::checker::{Excused, violations};
use super::items::Item::{self, Doomed, Pop, PopScript, Script, Stopped, Undeclared};
use super::items::Transcript;
use super::redis_client::RedisClient;
use super::{FOLLOWER, LEADER, ROUND, fixed_delay, gather_leaders, ms};
use crate::cluster::Cluster;
use crate::run::simulate;

/// What happens around a pipeline that a client sends to a follower.
#[derive(Clone, Copy)]
enum Scenario {
    Healthy,
    /// The first answer is lost, and the follower retries.
    LostAnswer,
    /// All answers are lost until the deadline.
    NoAnswer,
    /// The client resets its connection while the first request is on its way.
    Reset,
    /// The client gives up while the shard has no leader. One is elected before the deadline.
    LeavesDuringElection,
    /// The client watches the first journal, which has changed since.
    ChangedWatch,
}

impl Scenario {
    async fn prepare(
        self,
        cluster: &Cluster,
        transcript: &mut Transcript,
        client: &mut RedisClient,
    ) {
        match self {
            Scenario::Healthy | Scenario::Reset => {}
            Scenario::LostAnswer | Scenario::NoAnswer => {
                cluster.network.set_filter(Box::new(|from, _, kind| {
                    from.0 != LEADER || kind != FrameKind::Forward
                }));
            }
            Scenario::LeavesDuringElection => {
                cluster.network.set_filter(Box::new(|_, _, kind| {
                    !matches!(kind, FrameKind::PreVote | FrameKind::Vote | FrameKind::EarlyVote)
                }));
                cluster.crash(LEADER);
            }
            Scenario::ChangedWatch => {
                client.must(&[format!("WATCH {}", transcript.journals[0])]).await;
                transcript.run(client, &[Item::Write(0)]).await.unwrap();
            }
        }
    }

    /// Continues after the pipeline is sent, and closes the connection.
    async fn finish(
        self,
        cluster: &Cluster,
        transcript: &mut Transcript,
        mut client: RedisClient,
    ) -> Excused {
        match self {
            Scenario::Healthy | Scenario::ChangedWatch => {}
            Scenario::LostAnswer => {
                sleep(ROUND * 5).await;
                cluster.network.heal();
                cluster.network.reset(NodeId(FOLLOWER), NodeId(LEADER));
            }
            Scenario::NoAnswer => {
                transcript.receive_one(&mut client).await.unwrap();
                cluster.network.heal();
                transcript.receive(&mut client).await.unwrap();
                return Excused::Errors;
            }
            Scenario::Reset => {
                sleep(ROUND).await;
                return Excused::Errors;
            }
            Scenario::LeavesDuringElection => {
                sleep(ms(400)).await;
                cluster.network.heal();
                return Excused::Errors;
            }
        }
        transcript.receive(&mut client).await.unwrap();
        Excused::Nothing
    }

    fn play(self, shards: u16, items: &[Item]) -> Vec<String> {
        simulate(fixed_delay(shards), async |cluster| {
            gather_leaders(&cluster).await;
            let mut transcript = Transcript::new(&cluster, 1).await;
            let mut client = RedisClient::connect(&cluster, FOLLOWER).unwrap();
            self.prepare(&cluster, &mut transcript, &mut client).await;
            transcript.send(&mut client, items).await.unwrap();
            let excused = self.finish(&cluster, &mut transcript, client).await;
            // Virtual time, in which late attempts end and jobs are put back.
            sleep(ms(8_000)).await;
            violations(&transcript, &mut RedisClient::to(&cluster, FOLLOWER), excused).await
        })
    }

    /// Without `safeguard`, a violation must begin with `expected`.
    fn needs(self, safeguard: Safeguard, shards: u16, items: &[Item], expected: &str) {
        let found = self.play(shards, items);
        assert!(found.is_empty(), "with {safeguard:?}: {found:#?}");
        let _disabled = disable(safeguard);
        let found = self.play(shards, items);
        match found.iter().find(|violation| violation.starts_with(expected)) {
            Some(violation) => println!("{safeguard:?} is seen: {violation}"),
            None => panic!("{safeguard:?} stays unseen: {found:#?}"),
        }
    }
}

const TWICE: &str = "applied {2} times";
/// On two shards, the second item finds out only while it runs that it needs the coordinator.
const WITH_WAIT: [Item; 4] = [Script(0), Undeclared(0, 1), Script(0), Script(0)];
const WITH_STOP: [Item; 4] = [Script(0), Stopped(0), Script(0), Script(0)];

#[test]
fn without_one_sequence_in_flight_an_item_passes_another() {
    Scenario::Healthy.needs(Safeguard::OneSequenceInFlight, 2, &WITH_WAIT, "order");
}

#[test]
fn without_an_end_at_a_wait_an_item_is_skipped() {
    Scenario::Healthy.needs(Safeguard::PrefixEndsAtWait, 2, &WITH_WAIT, "needless error");
}

#[test]
fn without_own_limits_a_stopped_script_fails_other_items() {
    Scenario::Healthy.needs(Safeguard::OwnItemLimits, 1, &WITH_STOP, "wrong reply");
}

#[test]
fn without_a_remembered_prefix_a_retry_applies_it_twice() {
    Scenario::LostAnswer.needs(Safeguard::PrefixRemembered, 1, &WITH_STOP, TWICE);
}

#[test]
fn without_the_same_id_a_retry_applies_a_sequence_twice() {
    Scenario::LostAnswer.needs(Safeguard::SequenceKeepsId, 1, &[Script(0); 3], TWICE);
}

#[test]
fn without_unknown_for_all_items_some_apply_twice() {
    Scenario::NoAnswer.needs(Safeguard::UnknownCoversSequence, 1, &[Script(0); 3], "applied");
}

#[test]
fn without_pops_that_run_alone_a_reset_loses_a_job() {
    Scenario::Reset.needs(Safeguard::PopsRunAlone, 1, &[Script(0), Pop, Script(0)], "jobs");
}

#[test]
fn without_a_cut_before_pops_a_departed_client_takes_a_job() {
    let items = [Item::Write(0), PopScript(0), PopScript(0)];
    // The cut must also hold where the wait has another cause than an outage.
    let _disabled = disable(Safeguard::ClientCheckAfterOutage);
    Scenario::LeavesDuringElection.needs(Safeguard::NoPopAfterLeaving, 1, &items, "jobs");
}

#[test]
fn without_running_alone_a_transaction_loses_its_watches() {
    let items = [Script(1), Doomed(0), Script(1)];
    Scenario::ChangedWatch.needs(Safeguard::SessionChangesRunAlone, 1, &items, "wrong reply");
}
