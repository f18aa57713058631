//! The channels on which a Sentinel announces its events.
//!
//! Every node is also a Sentinel, and clients trust these channels: `+switch-master` sends them, with their passwords, to
//! another address. So only the node itself publishes there. A real Sentinel refuses `PUBLISH` too.

/// The events of Redis and Valkey, and the spellings with `replica` that some clients listen to.
const EVENTS: &str = "\
    +config-update-from +convert-to-replica +convert-to-slave +elected-leader +failover-detected +failover-end \
    +failover-end-for-timeout +failover-state-reconf-slaves +failover-state-select-slave \
    +failover-state-send-slaveof-noone +failover-state-wait-promotion +fix-slave-config +monitor +new-epoch +odown \
    +promoted-slave +reboot +redirect-to-master +replica +replica-reconf-done +reset-master +role-change +script-child \
    +sdown +selected-slave +sentinel +sentinel-address-switch +sentinel-address-update +sentinel-invalid-addr +set +slave \
    +slave-reconf-done +slave-reconf-inprog +slave-reconf-sent +slave-reconf-sent-be +switch-master +tilt +try-failover \
    +vote-for-leader -cmd-link-reconnection -dup-sentinel -failover-abort-master-timeout -failover-abort-no-good-slave \
    -failover-abort-not-elected -failover-abort-slave-timeout -monitor -odown -pubsub-link-reconnection -role-change \
    -script-child -script-error -script-timeout -sdown -slave-reconf-sent-timeout -tilt";

/// Whether only the node itself may publish on `channel`.
pub fn is_event_channel(channel: &[u8]) -> bool {
    match channel {
        [b'+' | b'-', b'a'..=b'z', ..] => {
            EVENTS.split(' ').any(|event| event.as_bytes() == channel)
        }
        // The manual of Redis spells this event without its sign, and a client may follow it.
        _ => channel == b"switch-master",
    }
}

/// Whether a master's name is one word of an event. Clients split an event at spaces, so a name of several words could
/// carry an address.
pub fn is_master_name(name: &[u8]) -> bool {
    let is_separator = |c: char| c.is_whitespace() || c.is_control();
    !name.is_empty() && !String::from_utf8_lossy(name).contains(is_separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_event_names_are_reserved() {
        for event in EVENTS.split(' ').chain(["switch-master"]) {
            assert!(is_event_channel(event.as_bytes()), "{event}");
        }
        for own in ["", "+", "news", "+15550100", "-100123", "+news", "+switch-master:x", "set"] {
            assert!(!is_event_channel(own.as_bytes()), "{own}");
        }
    }

    #[test]
    fn a_master_name_is_one_word() {
        assert!(is_master_name("my-master.größe_1".as_bytes()));
        for name in ["", "mymaster a 1 b 2", "a\tb", "a\0b", "a\u{a0}b"] {
            assert!(!is_master_name(name.as_bytes()), "{name:?}");
        }
    }
}
