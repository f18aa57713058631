//! The rules between the sizes of buffers and of requests.

use raftcache_core::types::RequestLimits;

use super::{loaded, set};

#[test]
fn a_size_that_fitted_the_small_limits_is_still_valid() {
    for key in [
        "clients.message_max",
        "clients.http_bodies_size_max",
        "resp.command.bulk_max",
        "resp.command.request_max",
    ] {
        assert_eq!(loaded(vec![set(key, "4MiB")]).config.values()[key].as_str(), Some("4MiB"));
    }
    loaded(vec![set("resp.buffers_size_max", "16MiB")]);
}

#[test]
fn a_limit_that_is_given_with_its_default_does_not_follow_the_request_limit() {
    let flags =
        vec![set("limits.request_max", "256MiB"), set("limits.transaction_size_max", "128MiB")];
    let limits = loaded(flags).config.limits.within(RequestLimits::CEILING);
    assert_eq!((limits.transaction_size_max, limits.script_writes_max), (128 << 20, 2 << 20));
}
