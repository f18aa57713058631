//! Round trips, golden bytes, garbage.

use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::types::wire::hex;
use crate::types::{
    Command, Condition, Database, Delete, Expiry, FillAnswer, Found, Get, GetOrFill, GetRange,
    GroupId, Inspect, NodeId, Reason, Refusal, RequestId, Resource, SLOTS, Scan, Set, ShardId,
    Size, Slot, SlotSet, TokenAction, Value, ValueKind, Version,
};

fn set(session: u128) -> Write {
    Write {
        request_id: Some(RequestId { session, sequence: 3 }.into()),
        command: Command::Set(Set::new(
            Bytes::from_static(b"k"),
            Value { data: Bytes::from_static(b"v"), kind: ValueKind::Text },
            Expiry::AfterMs(5),
            Condition::IfVersion(Version(9)),
        )),
    }
}

/// One of each reason, in the order of their tags.
fn reasons() -> Vec<Reason> {
    let (shard, detail) = (ShardId(300), || "d".to_owned());
    vec![
        Reason::InvalidArgument { field: "key", problem: detail() },
        Reason::NotLeader { group: GroupId::of_shard(shard), leader: Some(NodeId(7)) },
        Reason::NotLeader { group: GroupId::of_shard(shard), leader: None },
        Reason::NotOwner { epoch: RoutingEpoch(5) },
        Reason::NoLeader { group: GroupId::of_shard(shard) },
        Reason::NotReady,
        Reason::ResourceExhausted { what: Resource::GroupQueue, limit: 6 },
        Reason::Stopping,
        Reason::DeadlineBeforePropose,
        Reason::DeadlineAfterPropose,
        Reason::Lost { detail: detail() },
        Reason::ReadFailed { detail: detail() },
        Reason::TooStale { age_ms: 1, staleness_ms_max: 2 },
        Reason::SessionExpired,
        Reason::TooLarge { bytes: 1, bytes_max: 2 },
        Reason::Internal { detail: detail() },
        Reason::StorageFailed { detail: detail() },
        Reason::NotInteger,
        Reason::Overflow,
        Reason::NotFloat,
        Reason::NotFinite,
        Reason::ReplyTooLarge { bytes: 1, bytes_max: 2 },
        Reason::CrossShard { shards: 3 },
        Reason::WrongKind,
        Reason::OutdatedToken,
        Reason::NoQuorum { group: GroupId::of_shard(shard), silent_ms: 2_000 },
        Reason::NoWallTime,
        Reason::NoReplica { node: NodeId(7), lost: true },
        Reason::NoReplica { node: NodeId(7), lost: false },
    ]
}

fn replies() -> Vec<Reply> {
    vec![
        Reply::Set { version: Version(1), created: false },
        Reply::Deleted { version: Version(u64::MAX) },
        Reply::NotFound,
        Reply::ConditionFailed { current: None },
        Reply::ConditionFailed { current: Some(Version(2)) },
        Reply::Done,
        Reply::Refused(Refusal::NotOwner { epoch: RoutingEpoch(3) }),
        Reply::Refused(Refusal::TooLarge { bytes: 4, bytes_max: 5 }),
        Reply::Refused(Refusal::SessionExpired),
    ]
}

#[test]
fn every_reason_keeps_its_fields_and_its_outcome() {
    for reason in reasons() {
        for retry_after in [None, Some(Duration::from_millis(250))] {
            let error = Failure { reason: reason.clone(), retry_after, exceeded: None };
            let response = Response {
                epoch: RoutingEpoch(1),
                results: Results::Failed(error.clone()),
                times: None,
                ran: None,
            };
            let decoded = Response::decode(response.encode()).unwrap();
            assert_eq!(decoded, response);
            let Results::Failed(back) = decoded.results else { unreachable!() };
            assert_eq!((back.outcome(), back.retryable()), (error.outcome(), error.retryable()));
        }
    }
}

#[test]
fn a_name_this_version_does_not_know_stays_readable() {
    let decode = |reason: Reason| {
        let response = Response {
            epoch: RoutingEpoch(1),
            results: Results::Failed(reason.into()),
            times: None,
            ran: None,
        };
        match Response::decode(response.encode()).unwrap().results {
            Results::Failed(error) => error.reason,
            other => panic!("{other:?}"),
        }
    };
    let argument = Reason::InvalidArgument { field: "colour", problem: "too red".to_owned() };
    let text = argument.to_string();
    assert!(decode(argument).to_string().ends_with(&text));
}

/// The wire format. A change here breaks rolling upgrades: add tags, never change them.
#[test]
fn golden_bytes() {
    let reads = Request {
        epoch: RoutingEpoch(300),
        batch: 2,
        deadline_ms: 1000,
        reply_budget_bytes: 9,
        operations: Operations::Reads {
            consistency: Consistency::Bounded { staleness_ms_max: 7 },
            queries: vec![Query::Get(Get { key: Bytes::from_static(b"ab") })],
        },
        traces: Vec::new(),
        timing: None,
        waits_for_disk: false,
        confirmation: None,
    };
    assert_eq!(hex(&reads.encode()), "01ac0202e8070902030701026162");
    let followed = Request { traces: vec![0x0102 << 64 | 3], ..reads };
    let traces = "0101030000000000000002010000000000 00".replace(' ', "");
    assert_eq!(hex(&followed.encode()), format!("01ac0202e8070902030701026162{traces}"));
    let results = Results::Writes { replies: replies(), deferred: Deferred::default() };
    let response = Response { epoch: RoutingEpoch(1), results, times: None, ran: None };
    let golden = "01010109010102ffffffffffffffffff010304050206070308040509 00";
    assert_eq!(hex(&response.encode()), golden.replace(' ', ""));
    let deferred = Deferred { bytes: vec![300, 5], done: 1 };
    let results = Results::Writes { replies: vec![Reply::Done], deferred: deferred.clone() };
    let response = Response { epoch: RoutingEpoch(1), results, times: None, ran: None };
    assert_eq!(hex(&response.encode()), "01010101 06 02 ac0205 01".replace(' ', ""));
    let value = Value { data: Bytes::from_static(b"v"), kind: ValueKind::Text };
    let some = Found { value, version: Version(9), ttl_ms: Some(5) };
    let freshness = Freshness { term: 1, index: 2, age_ms: 3, version: Version(4) };
    let results = Results::Reads {
        answers: vec![Answer::Value(None), Answer::Value(Some(some.clone()))],
        freshness,
        deferred,
    };
    let response = Response { epoch: RoutingEpoch(1), results, times: None, ran: None };
    assert_eq!(hex(&response.encode()), "01010201020304020002090105017602ac020501");
    let answers = vec![Answer::Value(Some(some)), Answer::Size(7)];
    let results = Results::Reads { answers, freshness, deferred: Deferred::default() };
    let response = Response { epoch: RoutingEpoch(1), results, times: None, ran: None };
    assert_eq!(hex(&response.encode()), "010104010203040201020901050176 0407 00".replace(' ', ""));
    let mixed = vec![
        Query::Get(Get { key: Bytes::from_static(b"a") }),
        Query::Size(Size::of_slot(Slot(1))),
    ];
    let mixed = Request {
        operations: Operations::Reads { consistency: Consistency::Stale, queries: mixed },
        traces: Vec::new(),
        timing: None,
        waits_for_disk: false,
        confirmation: None,
        ..followed
    };
    assert_eq!(hex(&mixed.encode()), "01ac0202e8070903040201016105010100");
    let writes = Operations::Writes(vec![set(7)]);
    let writes = Request {
        epoch: RoutingEpoch(1),
        batch: 2,
        deadline_ms: 3,
        reply_budget_bytes: 9,
        operations: writes,
        traces: Vec::new(),
        timing: None,
        waits_for_disk: false,
        confirmation: None,
    };
    let golden =
        "01010203 09 01 1e 0101 01 07000000000000000000000000000000 03 01016b010176 0105 0309";
    assert_eq!(hex(&writes.encode()), golden.replace(' ', ""));
}

/// Every reason and its fields: append, never change.
#[test]
fn golden_bytes_of_failures() {
    let golden = [
        "01 036b6579 0164",
        "02 ad02 07",
        "02 ad02 00",
        "03 05",
        "04 ad02",
        "05",
        "06 0b67726f7570207175657565 06",
        "07",
        "08",
        "09",
        "0a 0164",
        "0b 0164",
        "0c 01 02",
        "0d",
        "0e 01 02",
        "0f 0164",
        "10 0164",
        "11",
        "12",
        "13",
        "14",
        "15 01 02",
        "16 03",
        "17",
        "18",
        "19 ad02 d00f",
        "1a",
        "1b 07 01",
        "1b 07 00",
    ];
    assert_eq!(reasons().len(), golden.len());
    let encoded = |failure| {
        let results = Results::Failed(failure);
        hex(&Response { epoch: RoutingEpoch(1), results, times: None, ran: None }.encode())
    };
    for (reason, golden) in reasons().into_iter().zip(golden) {
        assert_eq!(encoded(reason.into()), format!("01010300{}", golden.replace(' ', "")));
    }
    let retry_after = Some(Duration::from_millis(250));
    assert_eq!(
        encoded(Failure { reason: Reason::NotReady, retry_after, exceeded: None }),
        "01010301fa0105"
    );
}

/// The frames of `GetOrFill`: append, never change.
#[test]
fn golden_bytes_of_leases() {
    let key = Bytes::from_static(b"k");
    let ask = GetOrFill { wait_ms: 300, stale_ok: true, beta_milli: 1_000, ..GetOrFill::new(key) };
    let request = Request {
        epoch: RoutingEpoch(1),
        batch: 2,
        deadline_ms: 3,
        reply_budget_bytes: 9,
        operations: Operations::GetOrFill(ask),
        traces: Vec::new(),
        timing: None,
        waits_for_disk: false,
        confirmation: None,
    };
    assert_eq!(hex(&request.encode()), "01010203090401 6bac0201e807".replace(' ', ""));
    let golden = [
        "0101050102090105 0176",
        "010105020209010501760 7",
        "01010503 0500000000000000 06 00",
        "01010504",
    ];
    for (fill_answer, golden) in fill_answer().into_iter().zip(golden) {
        let results = Results::Fill(Box::new(fill_answer));
        let response = Response { epoch: RoutingEpoch(1), results, times: None, ran: None };
        assert_eq!(hex(&response.encode()), golden.replace(' ', ""), "{response:?}");
    }
    let deferred = Response {
        epoch: RoutingEpoch(1),
        results: Results::FillDeferred(300),
        times: None,
        ran: None,
    };
    assert_eq!(hex(&deferred.encode()), "010106ac02");
}

fn fill_answer() -> Vec<FillAnswer> {
    let value = Value { data: Bytes::from_static(b"v"), kind: ValueKind::Text };
    let found = Found { value, version: Version(9), ttl_ms: Some(5) };
    vec![
        FillAnswer::Hit(found.clone()),
        FillAnswer::Stale { found: found.clone(), age_ms: 7 },
        FillAnswer::Fill { token: 5, token_ms: 6, found: None },
        FillAnswer::Busy,
        FillAnswer::Fill { token: u64::MAX, token_ms: 6, found: Some(found) },
    ]
}

#[test]
fn a_list_that_claims_more_than_its_bytes_is_refused() {
    let mut out = BytesMut::from(&[FORMAT, 1, 1][..]);
    wire::put_varint(&mut out, u64::MAX / 2);
    assert_eq!(Response::decode(out.freeze()), Err(Error::Short { what: "forward.replies" }));
}

fn consistency() -> impl Strategy<Value = Consistency> {
    prop_oneof![
        Just(Consistency::Linearizable),
        Just(Consistency::Lease),
        Just(Consistency::Quorum),
        Just(Consistency::Unconfirmed),
        Just(Consistency::Stale),
        any::<u64>().prop_map(|staleness_ms_max| Consistency::Bounded { staleness_ms_max }),
    ]
}

fn operations() -> impl Strategy<Value = Operations> {
    let key = || proptest::collection::vec(any::<u8>(), 1..40).prop_map(Bytes::from);
    let delete = (key(), any::<Option<u128>>()).prop_map(|(key, session)| Write {
        request_id: session.map(|session| RequestId { session, sequence: 1 }.into()),
        command: Command::Delete(Delete { key, condition: Condition::Always }),
    });
    let write = prop_oneof![delete, any::<u128>().prop_map(set)];
    let query = prop_oneof![
        4 => key().prop_map(|key| Query::Get(Get { key })),
        1 => (key(), any::<(i64, i64)>())
            .prop_map(|(key, (start, end))| Query::GetRange(GetRange { key, start, end })),
        1 => key().prop_map(|key| Query::Inspect(Inspect { key })),
        1 => (any::<(u32, u32, u32)>(), proptest::option::of(key())).prop_map(
            |((first, last, keys_max), pattern)| {
                Query::Scan(Scan { database: Database::ZERO, first, last, slots: SlotSet::all(), keys_max, key_type: None, pattern })
            }
        ),
        1 => (0..SLOTS).prop_map(|slot| Query::Size(Size::of_slot(Slot(slot)))),
    ];
    let queries = proptest::collection::vec(query, 1..20);
    let token = prop_oneof![
        Just(TokenAction::Take),
        any::<u64>().prop_map(|ttl_ms| TokenAction::TakeFor { ttl_ms }),
        any::<u64>().prop_map(TokenAction::Release),
    ];
    let lease = (key(), token, any::<(u64, bool, u32)>()).prop_map(
        |(key, token, (wait_ms, stale_ok, beta_milli))| {
            Operations::GetOrFill(GetOrFill { key, wait_ms, stale_ok, beta_milli, token })
        },
    );
    prop_oneof![
        lease,
        proptest::collection::vec(write, 1..20).prop_map(Operations::Writes),
        (consistency(), queries)
            .prop_map(|(consistency, queries)| Operations::Reads { consistency, queries }),
    ]
}

fn deferred() -> impl Strategy<Value = Deferred> {
    proptest::collection::vec(any::<u64>(), 0..3)
        .prop_map(|bytes| Deferred { done: bytes.len().saturating_sub(1) as u64, bytes })
}

fn results() -> impl Strategy<Value = Results> {
    let found = (any::<Vec<u8>>(), any::<bool>(), any::<u64>(), any::<Option<u64>>()).prop_map(
        |(data, text, version, ttl_ms)| {
            let kind = if text { ValueKind::Text } else { ValueKind::Bytes };
            Found { value: Value { data: data.into(), kind }, version: Version(version), ttl_ms }
        },
    );
    let found = proptest::collection::vec(proptest::option::of(found), 0..10);
    let reply = (0..replies().len()).prop_map(|index| replies()[index].clone());
    prop_oneof![
        (proptest::collection::vec(reply, 0..20), deferred())
            .prop_map(|(replies, deferred)| Results::Writes { replies, deferred }),
        any::<u64>().prop_map(Results::FillDeferred),
        (found, any::<(u64, u64, u64, u64)>(), deferred()).prop_map(
            |(found, (term, index, age_ms, version), deferred)| {
                let answers = found.into_iter().map(Answer::Value).collect();
                let version = Version(version);
                let freshness = Freshness { term, index, age_ms, version };
                Results::Reads { answers, freshness, deferred }
            }
        ),
        (0..fill_answer().len())
            .prop_map(|index| Results::Fill(Box::new(fill_answer()[index].clone()))),
        (0..reasons().len()).prop_map(|index| Results::Failed(reasons()[index].clone().into())),
    ]
}

#[test]
fn timing_is_appended_to_the_bytes_of_level_1() {
    let (epoch, operations) = (RoutingEpoch(1), Operations::Writes(Vec::new()));
    let plain = Request {
        epoch,
        batch: 1,
        deadline_ms: 1,
        reply_budget_bytes: 1,
        operations,
        traces: vec![9],
        timing: None,
        waits_for_disk: false,
        confirmation: None,
    };
    let timed =
        Request { timing: Some(vec![SpanContext { trace_id: 3, span_id: 4 }]), ..plain.clone() };
    assert_eq!(
        hex(&timed.encode()),
        format!("{}0201{:0<32}{:0<16}", hex(&plain.encode()), "03", "04")
    );
    let cold = Request { waits_for_disk: true, ..timed.clone() };
    assert_eq!(hex(&cold.encode()), format!("{}03", hex(&timed.encode())));
    let confirmation = Some(Confirmation { voter: ReplicaId(5), leader: ReplicaId(6), term: 7 });
    for before in [&timed, &cold] {
        let confirmed = Request { confirmation, ..before.clone() };
        let bytes = confirmed.encode();
        assert_eq!(hex(&bytes), format!("{}04050607", hex(&before.encode())));
        assert!(Request::decode(bytes.slice(..bytes.len() - 1)).is_err());
        assert_eq!(Request::decode(bytes), Ok(confirmed));
    }
    assert_eq!(Request::decode(cold.encode()), Ok(cold));
    assert_eq!(Request::decode(timed.encode()), Ok(timed));
    let timed = Response {
        epoch,
        results: Results::FillDeferred(1),
        times: Some(ServedTimes([5; 8])),
        ran: None,
    };
    assert_eq!(hex(&timed.encode()), format!("0101060102{}", "05000000".repeat(8)));
    assert!(Response::decode(timed.encode().slice(..20)).is_err());
    let ran = Some(RunTimes { shared_ns: 7, own_ns: [(3, 300)].into() });
    let measured = Response { ran, ..timed.clone() };
    let bytes = measured.encode();
    assert_eq!(hex(&bytes), format!("{}05070103ac02", hex(&timed.encode())));
    assert!(Response::decode(bytes.slice(..bytes.len() - 1)).is_err());
    assert_eq!(Response::decode(bytes), Ok(measured));
    assert_eq!(Response::decode(timed.encode()), Ok(timed));
}

proptest! {
    #[test]
    fn requests_round_trip_and_no_prefix_decodes(
        operations in operations(), epoch: u64, (batch, deadline_ms, reply_budget_bytes) in any::<(u64, u64, u64)>(), cut: usize,
        traces in proptest::collection::vec(any::<u128>(), 0..3),
    ) {
        let epoch = RoutingEpoch(epoch);
        let request = Request {
            epoch, batch, deadline_ms, reply_budget_bytes, operations, traces: Vec::new(), timing: None,
            waits_for_disk: false,
            confirmation: None,
        };
        let bytes = request.encode();
        prop_assert!(Request::decode(bytes.slice(..cut % bytes.len())).is_err());
        prop_assert_eq!(Request::decode(bytes.clone()), Ok(request.clone()));
        // Trace ids come last and are optional: only a cut right before them decodes.
        let cut_max = bytes.len();
        let traced = Request { traces, ..request };
        let bytes = traced.encode();
        let cut = cut % bytes.len();
        prop_assert!(cut == cut_max || Request::decode(bytes.slice(..cut)).is_err());
        prop_assert_eq!(Request::decode(bytes), Ok(traced));
    }

    #[test]
    fn responses_round_trip_and_no_prefix_decodes(results in results(), epoch: u64, cut: usize) {
        let response = Response { epoch: RoutingEpoch(epoch), results, times: None, ran: None };
        let bytes = response.encode();
        prop_assert!(Response::decode(bytes.slice(..cut % bytes.len())).is_err());
        prop_assert_eq!(Response::decode(bytes), Ok(response));
    }

    #[test]
    fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200), tag in 1..7u8) {
        let mut input = vec![FORMAT, 1, tag];
        input.extend(&bytes);
        // Either result is right; what counts is that there is one.
        drop(Response::decode(input.clone().into()));
        input.splice(1..1, [1, 1, 1]);
        drop(Request::decode(input.into()));
        drop(Request::decode(bytes.into()));
    }
}
