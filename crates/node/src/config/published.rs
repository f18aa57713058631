//! The address on which a container's ports are published.
//!
//! A node in a container listens on all addresses, and sees the host's clients come from a gateway. So it cannot tell
//! that only loopback reaches it. `docker-compose.yml` passes the address, because Compose cannot test it.

use std::net::IpAddr;

use super::env_text;

pub(super) const VARIABLE: &str = "RAFTCACHE_PUBLISHED_ON";

/// False for any text that is not a loopback address, so that a mistake opens nothing.
pub(super) fn is_on_loopback(env: &[(String, String)]) -> bool {
    let address = env_text::value(env, VARIABLE).map(|text| text.trim_matches(['[', ']']));
    address.and_then(|text| text.parse::<IpAddr>().ok()).is_some_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::{env, lone_node};
    use crate::config::{Sources, load};

    fn is_protected(variables: &[(&str, &str)]) -> bool {
        let env = [lone_node(), env(variables)].concat();
        load(&Sources { env, ..Sources::default() }).unwrap().config.auth.protected_mode
    }

    #[test]
    fn only_loopback_lifts_protected_mode_and_the_setting_wins() {
        for address in ["127.0.0.1", "127.0.0.2", "[::1]"] {
            assert!(!is_protected(&[(VARIABLE, address)]), "{address}");
            assert!(is_protected(&[
                ("RAFTCACHE_AUTH__PROTECTED_MODE", "true"),
                (VARIABLE, address)
            ]));
        }
        for address in ["", "0.0.0.0", "[::]", "10.0.0.1", "127.0.0.1.example.com"] {
            assert!(is_protected(&[(VARIABLE, address)]), "{address}");
        }
    }
}
