//! Large values that are sent ahead of their batch.

use super::*;
use crate::collection::Large;
use crate::shard::machine::tests::call_rows::restored;
use crate::shard::shared_values::SharedValues;
use crate::types::commands::{
    NeededTransfer, PutValue, TransferValue, ValueOrigin, ValuePage, WholeValue,
};
use crate::types::limits::{VALUE_TRANSFER_IDLE_MS_MAX, VALUE_TRANSFERS_MAX};

/// The shards of `b` and `c` share a node. `b` has 40 elements, which together exceed the request limit.
fn with_large(template: &str) -> ThreeShards {
    let mut three =
        ThreeShards { transfers: Some(BTreeMap::new()), ..ThreeShards::with_clocks([0; 3]) };
    let shared = Arc::<SharedValues>::default();
    three.machines[..2].iter_mut().for_each(|machine| machine.share_values(Arc::clone(&shared)));
    for machine in &mut three.machines {
        let sizes = SizeLimits { value_bytes: 8 << 20, ..machine.eviction().sizes };
        machine.order.configure(SetEviction { sizes, ..machine.eviction() });
    }
    fill(&mut three.machines[0], template);
    three
}

fn fill(machine: &mut Machine, template: &str) {
    for n in 1..=40 {
        let line = template.replace('N', &n.to_string()).replace('V', &"v".repeat(100_000));
        let reply = redis(machine, &line);
        assert!(!matches!(reply, RespValue::Error(_)), "{reply:?}");
    }
}

fn step(machine: &mut Machine, step: TransferValue) -> Reply {
    let command = sent(&Command::TransferValue(Box::new(step)), Command::encode, Command::decode);
    machine.as_long(|machine| apply(machine, &at(0, vec![command.into()]))).remove(0)
}

impl ThreeShards {
    fn tree(&self, key: &str) -> Option<Large> {
        self.machines[shard_of(slot_of(key.as_bytes()))].entry(key.as_bytes())?.tree().cloned()
    }

    /// The transfer that the request waits for. Nothing is committed.
    fn needed(&self, write: &Write) -> Option<NeededTransfer> {
        let outcome = self.trial_run(write).outcomes.remove(0);
        if let CrossOutcome::Postponed(Postponed::Transfer(needed)) = outcome {
            Some(*needed)
        } else {
            None
        }
    }

    fn trial_run(&self, write: &Write) -> CrossRun {
        let mut batch = batch_of(vec![write.clone()]);
        batch.requests[0].growth = 1;
        let run = batch.run(None, self, &mut Commands);
        self.overlays.take();
        run
    }

    /// Returns the id, and the steps for the target.
    fn lend(&mut self, needed: &NeededTransfer) -> (u64, Vec<TransferValue>) {
        self.batches += 1;
        let source = &mut self.machines[shard_of(slot_of(&needed.route.key))];
        let reply = step(
            source,
            TransferValue::Lend { origin: needed.origin.clone(), nonce: self.batches },
        );
        let Reply::Integer { value, .. } = reply else { panic!("{reply:?}") };
        let (id, lent) = (value.cast_unsigned(), source.lent_value(value.cast_unsigned()).unwrap());
        let receive = |page| TransferValue::Receive { id, page, copy_to: needed.copy_to.clone() };
        (id, (0..).map_while(|number| lent.page(number)).map(receive).collect())
    }

    /// Does the coordinator's part, and returns the ids of the transfers.
    fn transfer_for(&mut self, write: &Write) -> Vec<u64> {
        let mut ids = Vec::new();
        while let Some(needed) = self.needed(write) {
            assert!(ids.len() < 4, "{needed:?}");
            let (id, steps) = self.lend(&needed);
            let target = &mut self.machines[usize::from(needed.route.target.0)];
            let state = match steps
                .into_iter()
                .map(|one| step(target, one))
                .find(|reply| *reply != Reply::Done)
            {
                None => TransferState::Received(id),
                Some(Reply::Refused(refusal)) => TransferState::Unavailable(Some(refusal)),
                Some(other) => panic!("{other:?}"),
            };
            self.transfers.as_mut().unwrap().insert(needed.route, state);
            ids.push(id);
        }
        ids
    }

    /// Commits a request whose `Prepare`s carry no large value.
    fn commit_briefly(&mut self, write: &Write) -> Reply {
        let run = self.trial_run(write);
        assert!(run.shards.values().all(|effects| effects.body.encoded_bytes() < 4096));
        assert!(self.commit(&run));
        reply_of(&run.outcomes[0])
    }
}

#[test]
fn each_type_arrives_with_its_later_edits() {
    for (template, edit) in [
        ("rpush b NV", "lpop b"),
        ("sadd b NV", "sadd b x"),
        ("zadd b N NV", "zincrby b 1 x"),
        ("hset b N V", "hincrby b x 1"),
        ("xadd b N f V", "xadd b 99-* f v"),
        ("append b NV", "append b x"),
    ] {
        for target in ["a", "c"] {
            let mut three = with_large(template);
            let mut alone = restored(&mut three.machines[0]);
            let write = script(1, &format!("{edit}; rename b {target}; exists b"));
            let write = Write { request_id: None, ..write };
            assert_eq!(three.transfer_for(&write).len(), 1, "{template}");
            redis(&mut three.machines[0], edit);
            three.commit_briefly(&write);
            redis(&mut alone, edit);
            redis(&mut alone, edit);
            assert_eq!(
                three.tree(target).as_ref(),
                alone.entry(b"b").unwrap().tree(),
                "{template}"
            );
            assert_eq!(three.tree("b"), None);
        }
    }
}

#[test]
fn the_key_and_its_fields_keep_their_deadlines() {
    for target in ["a", "c"] {
        let mut three = with_large("hsetex b px N000 fields 1 N V");
        redis(&mut three.machines[0], "pexpire b 90000");
        let times = |key| format!("pexpiretime {key}; hpexpiretime {key} fields 3 1 2 40");
        let write = write_of(&format!("copy b {target}"));
        three.transfer_for(&write);
        three.now_ms += 1_500;
        three.commit_briefly(&write);
        assert_eq!(three.exec(&times(target)), three.exec(&times("b")));
        assert_eq!(three.exec(&format!("hlen {target}")), numbers([39]), "INV-4");
    }
}

#[test]
fn two_values_swap_through_a_third_key() {
    for (third, transfers) in [("a", 3), ("{b}third", 2), ("{c}third", 2)] {
        let mut three = with_large("rpush b NV");
        fill(&mut three.machines[1], "sadd c NV");
        let before = [three.tree("b"), three.tree("c"), None];
        let write = write_of(&format!("rename b {third}; rename c b; rename {third} c"));
        assert_eq!(three.transfer_for(&write).len(), transfers);
        three.commit_briefly(&write);
        assert_eq!(["c", "b", third].map(|key| three.tree(key)), before);
    }
}

#[test]
fn a_taken_destination_needs_no_transfer() {
    let mut three = with_large("rpush b NV");
    assert_eq!(
        three.exec("incr a; renamenx b a; copy b a; llen b; incr a"),
        numbers([1, 0, 0, 40, 2])
    );
}

#[test]
fn replicas_agree_whether_they_share_build_or_restart() {
    let mut three = with_large("zadd b N NV");
    // It travels in fragments.
    let long = write_of(&format!("zadd b 0 {}", "w".repeat(1_700_000)));
    three.machines[0].as_long(|machine| apply(machine, &at(0, vec![long])));
    let source = three.tree("b").unwrap();
    assert_eq!(source.len(), 41);
    let (id, steps) = three.lend(&three.needed(&write_of("rename b c")).unwrap());
    let sharing = &mut three.machines[1];
    let mut others = [(); 4].map(|()| restored(sharing));
    for (number, one) in steps.iter().enumerate() {
        assert_eq!(sharing.received_value(id), None);
        if number % 5 == 2 {
            others[1] = restored(&mut others[1]);
            others[2] = restored(sharing);
            others[3].shared_values.clone_from(&sharing.shared_values);
        }
        for machine in others.iter_mut().chain([&mut *sharing]) {
            if let Some(early) = steps.get(number + 1) {
                assert_eq!(step(machine, early.clone()), Reply::NotFound);
            }
            for repeated in [one, one, &steps[0]] {
                assert_eq!(step(machine, repeated.clone()), Reply::Done);
            }
        }
        assert!(others.iter().all(|other| other.digest() == sharing.digest()), "INV-3");
    }
    assert!(others.iter().all(|other| other.received_value(id) == Some(&source)));
    let shares = |machine: &Machine| machine.received_value(id).unwrap().is_same(&source);
    assert!(shares(sharing) && shares(&others[3]) && !shares(&others[0]));
}

#[test]
fn a_lost_or_outdated_transfer_is_repeated() {
    let (mut three, write) = (with_large("rpush b NV"), write_of("rename b a"));
    for shard in [0, 2] {
        let [id] = three.transfer_for(&write)[..] else { panic!("not one transfer") };
        step(&mut three.machines[shard], TransferValue::Release(id));
    }
    assert_eq!(three.transfer_for(&write).len(), 1);
    redis(&mut three.machines[0], "del b");
    fill(&mut three.machines[0], "sadd b NV");
    let before = three.tree("b");
    assert_eq!(three.transfer_for(&write).len(), 1);
    three.commit_briefly(&write);
    assert_eq!(three.tree("a"), before);
}

#[test]
fn a_value_expires_unless_a_prepared_write_needs_it() {
    for is_released_first in [false, true] {
        let (mut three, write) = (with_large("rpush b NV"), write_of("rename b a"));
        let (id, run) = (three.transfer_for(&write)[0], three.trial_run(&write));
        if is_released_first {
            step(&mut three.machines[2], TransferValue::Release(id));
        }
        let batch = CommitId { seed: 1, counter: 99 };
        let participants =
            SHARDS.map(|shard| Participant { shard, generation: Generation(1) }).into();
        let body = PrepareBody { after_index: HELD_INDEX, ..run.shards[&SHARDS[2]].body.clone() };
        let prepare = Prepare { batch, participants, epoch: RoutingEpoch(1), body };
        three.log(SHARDS[2], CommitRecord::Prepare(Arc::new(prepare)));
        assert_eq!(three.machines[2].prepared().is_none(), is_released_first);
        assert_eq!(step(&mut three.machines[2], TransferValue::Release(id)), Reply::Done);
        three.machines[2] = restored(&mut three.machines[2]);
        three.now_ms += VALUE_TRANSFER_IDLE_MS_MAX;
        let decision = CommitDecision::Commit { witness: None };
        three.log(SHARDS[2], CommitRecord::Finish { batch, decision });
        assert_eq!(three.tree("a"), three.tree("b").filter(|_| !is_released_first), "INV-9");
        three.exec("mset a 1 b 1");
        assert!(!three.machines.iter().any(Machine::has_transfers));
    }
}

#[test]
fn a_full_shard_takes_a_renamed_value_and_refuses_a_copy() {
    let mut three = with_large("rpush b NV");
    fill(&mut three.machines[1], "rpush {c}other NV");
    three.quota = 7 << 20;
    for machine in &mut three.machines {
        machine
            .order
            .configure(SetEviction { policy: EvictionPolicy::NoEviction, ..machine.eviction() });
        machine.bytes_max = three.quota;
    }
    let [copy, rename] = ["copy b c", "rename b c"].map(write_of);
    three.transfer_for(&copy);
    assert_eq!(three.commit_briefly(&copy), Reply::Refused(Refusal::OutOfMemory));
    three.transfers = Some(BTreeMap::new());
    three.transfer_for(&rename);
    three.commit_briefly(&rename);
    assert_eq!(three.exec("llen b; llen c; llen {c}other"), numbers([0, 40, 40]));
}

#[test]
fn abandoned_transfers_are_bounded() {
    let mut three = with_large("rpush b NV");
    let (_, steps) = three.lend(&three.needed(&write_of("rename b c")).unwrap());
    let TransferValue::Receive { page, .. } = &steps[0] else { panic!("no page") };
    let machine = &mut three.machines[0];
    for id in 0..2 * VALUE_TRANSFERS_MAX as u64 {
        step(machine, TransferValue::Lend { origin: ValueOrigin::Key("b".into()), nonce: id });
        step(machine, TransferValue::Receive { id, page: page.clone(), copy_to: None });
    }
    assert_eq!(machine.lent.len(), VALUE_TRANSFERS_MAX, "INV-8");
    assert_eq!(machine.uploads.incoming.len() as u64, machine.shared_bytes() / page.logical_bytes);
}

#[test]
fn golden_bytes() {
    let page =
        ValuePage { digest: 7, logical_bytes: 2, number: 3, is_last: true, bytes: "p".into() };
    let value = WholeValue::Patched { base: 7, pages: vec!["p".into()] };
    let of = |step| Command::TransferValue(Box::new(step));
    for (command, golden) in [
        (
            of(TransferValue::Lend { origin: ValueOrigin::Key("k".into()), nonce: 7 }),
            "4601ID00016b",
        ),
        (of(TransferValue::Lend { origin: ValueOrigin::Received(7), nonce: 7 }), "4601ID01ID"),
        (
            of(TransferValue::Receive { id: 7, page, copy_to: Some("k".into()) }),
            "4602IDID020301017001016b",
        ),
        (of(TransferValue::Renew(7)), "4603ID"),
        (of(TransferValue::Release(7)), "4604ID"),
        (
            Command::PutValue(Box::new(PutValue {
                key: "k".into(),
                value,
                ttl_ms: None,
                cause: 5,
                is_kept: false,
            })),
            "38016b04ID0101700005",
        ),
    ] {
        let mut out = BytesMut::new();
        command.encode(&mut out);
        assert_eq!(wire::hex(&out), golden.replace("ID", "0700000000000000"));
        assert_eq!(sent(&command, Command::encode, Command::decode), command);
        assert_eq!(command.level(), Level::FOUR);
    }
}
