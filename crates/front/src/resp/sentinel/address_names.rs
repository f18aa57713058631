//! Master names that did not fit the cluster's list, which any stranger can fill.
//!
//! Such a name gets its events only at the node that was asked, and only for the address that asked. So a stranger
//! uses up nothing but its own address's share.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use raftcache_core::types::limits::{SENTINEL_ADDRESS_NAMES_MAX, SENTINEL_PAST_ADDRESSES_MAX};

/// parking_lot: held briefly, never across an await.
type SharedNames = Arc<Mutex<BTreeSet<String>>>;

#[derive(Debug, Default)]
pub(in crate::resp) struct AddressNames {
    by_address: HashMap<IpAddr, SharedNames>,
    /// The addresses that had a connection at the last sweep.
    connected: usize,
}

/// The names of one connection. Its address keeps its names as long as this exists.
pub(in crate::resp) struct ClientMasterNames {
    of_address: SharedNames,
    /// The last one that this connection has asked for. Behind a proxy, strangers share its address.
    own: Option<String>,
}

impl AddressNames {
    pub(in crate::resp) fn connect(&mut self, address: IpAddr) -> ClientMasterNames {
        let of_address = Arc::clone(self.by_address.entry(address).or_default());
        // Not at each disconnect: a client may ask on one connection, and subscribe on the next.
        if self.by_address.len() > self.connected + SENTINEL_PAST_ADDRESSES_MAX {
            self.by_address.retain(|_, names| Arc::strong_count(names) > 1);
            self.connected = self.by_address.len();
        }
        ClientMasterNames { of_address, own: None }
    }
}

impl ClientMasterNames {
    pub(in crate::resp) fn add(&mut self, name: &str) {
        self.own = Some(name.to_owned());
        let mut names = self.of_address.lock();
        if names.len() < SENTINEL_ADDRESS_NAMES_MAX {
            names.insert(name.to_owned());
        }
    }

    pub(in crate::resp) fn all(&self) -> BTreeSet<String> {
        self.of_address.lock().iter().chain(&self.own).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strangers_displace_no_name_of_a_connected_client() {
        let (mut names, application) = (AddressNames::default(), IpAddr::from([10, 0, 0, 1]));
        names.connect(application).add("orders");
        let mut subscriber = names.connect(application);
        for number in 0..3 * SENTINEL_PAST_ADDRESSES_MAX as u32 {
            names.connect(number.to_be_bytes().into()).add("other");
        }
        assert!(names.by_address.len() <= SENTINEL_PAST_ADDRESSES_MAX + 2);
        assert_eq!(Vec::from_iter(names.connect(application).all()), ["orders"]);

        (0..100).for_each(|number| names.connect(application).add(&number.to_string()));
        subscriber.add("billing");
        let all = subscriber.all();
        assert!(all.contains("orders") && all.contains("billing"));
        assert_eq!(all.len(), SENTINEL_ADDRESS_NAMES_MAX + 1);
    }
}
