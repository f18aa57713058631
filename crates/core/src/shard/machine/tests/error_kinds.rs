//! The kinds that `call_errors` restores agree with the texts that a shard writes.

use crate::redis::TOO_LONG;
use crate::redis::call::call_errors;
use crate::shard::machine::budgets::call_budget::{limit_error, node_memory_error};
use crate::types::ErrorKind::{Limit, Other, OutOfMemory};
use crate::types::LimitSetting::{Maxmemory, ProcessMemory, Request, Value};
use crate::types::{ErrorKind, Level, PackedResp, Refusal, RespValue};

fn kind_after_packing(reply: &RespValue) -> ErrorKind {
    match call_errors::unpack(&PackedResp::new(reply)) {
        RespValue::Error(text) => text.kind(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_refused_call_has_its_kind_at_every_level() {
    let bytes = 9;
    let bytes_max = 5;
    for level in (Level::ONE.0..=Level::MAX.0).map(Level) {
        for (refusal, kind) in [
            (Refusal::ReplyTooLarge { bytes, bytes_max }, Limit(Request)),
            (Refusal::TooMuchWork { bytes, bytes_max }, Limit(Request)),
            (Refusal::ValuesTooLarge { bytes_max }, Limit(Request)),
            (Refusal::TooLarge { bytes, bytes_max }, Limit(Maxmemory)),
            (Refusal::OutOfMemory, OutOfMemory),
            (Refusal::WrongKind, Other),
        ] {
            let reply = limit_error(refusal, level);
            assert_eq!(kind_after_packing(&reply), kind, "{reply:?}");
            let is_of_size =
                matches!(&reply, RespValue::Error(text) if call_errors::is_of_size(text));
            assert_eq!(is_of_size, matches!(kind, Limit(_)), "{reply:?}");
        }
    }
    assert_eq!(kind_after_packing(&node_memory_error(5)), Limit(ProcessMemory));
    assert_eq!(kind_after_packing(&RespValue::error(TOO_LONG)), Limit(Value));
}

#[test]
fn words_that_an_error_quotes_give_it_no_kind() {
    for words in ["(limits.value_max)", "reply: takes more than 3 s", TOO_LONG] {
        let reply = RespValue::error(format!("NOGROUP No such key '{words}'"));
        assert_eq!(kind_after_packing(&reply), Other, "{words}");
    }
}
