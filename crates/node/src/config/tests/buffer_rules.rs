//! The rules between the sizes of buffers and of requests.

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
fn a_given_limit_that_follows_the_request_limit_is_warned_of() {
    for (size, count) in [("128MiB", 1), ("127MiB", 0)] {
        let flags =
            vec![set("limits.request_max", "256MiB"), set("limits.transaction_size_max", size)];
        assert_eq!(loaded(flags).warnings.len(), count, "{size}");
    }
}
