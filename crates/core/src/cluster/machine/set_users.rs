//! Replaces the users, by compare-and-set on their epoch.

use std::sync::Arc;

use super::{ClusterMachine, ClusterReply};
use crate::cluster::stored_users::StoredUsers;
use crate::cluster::table::RoutingTable;
use crate::types::{Level, RoutingEpoch};

impl ClusterMachine {
    /// `users.epoch` is the epoch of the users that the proposer read.
    pub(super) fn set_users(&mut self, users: StoredUsers) -> Option<ClusterReply> {
        let table = &mut self.state.table;
        let allowed = table.level.allows(Level::STORED_USERS).map_err(|error| error.to_string());
        if let Err(problem) = allowed.and_then(|()| users.check()) {
            return Some(ClusterReply::Invalid { problem });
        }
        if users.epoch != table.users.epoch {
            return Some(ClusterReply::AlreadyDecided { epoch: table.epoch });
        }
        // The epoch that `apply` gives to the changed table.
        table.users = Arc::new(StoredUsers { epoch: RoutingEpoch(table.epoch.0 + 1), ..users });
        None
    }
}

impl RoutingTable {
    /// For the first table of a forced controller: takes users that outlived the table which brought them.
    pub fn with_newer_users(mut self, users: Arc<StoredUsers>) -> RoutingTable {
        if users.epoch > self.users.epoch {
            // They prove that the cluster had reached this level and this epoch.
            self.level = self.level.max(Level::STORED_USERS);
            self.epoch = self.epoch.max(users.epoch);
            self.users = users;
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::Cluster;
    use super::super::{ClusterCommand, Recover, SetClusterLevel};
    use super::*;
    use crate::cluster::stored_users::{USERS_BYTES_MAX, USERS_MAX, UserRecord};
    use crate::codec::cluster_record::{decode_command, encode_command};
    use crate::types::NodeId;
    use crate::types::wire::hex;

    fn set(epoch: u64, count: usize, rules: &str) -> ClusterCommand {
        let record = UserRecord { rules: rules.to_owned(), is_from_file: true };
        let records = (0..count).map(|n| (format!("{n:04}"), record.clone())).collect();
        ClusterCommand::SetUsers(StoredUsers {
            epoch: RoutingEpoch(epoch),
            records,
            ..StoredUsers::default()
        })
    }

    fn at_level_2() -> Cluster {
        let mut cluster = Cluster::formed(3, 2);
        assert!(matches!(cluster.apply(set(0, 1, "on")), ClusterReply::Invalid { .. }));
        let stores = cluster.machine.table().stores();
        cluster.done(ClusterCommand::SetLevel(SetClusterLevel::new(Level::TWO, stores)));
        cluster
    }

    #[test]
    fn a_late_repeat_undoes_nothing_and_a_snapshot_keeps_the_users() {
        let mut cluster = at_level_2();
        cluster.done(set(0, 2, "#secret"));
        cluster.done(set(cluster.machine.table().epoch.0, 1, "#secret"));
        let table = cluster.machine.table();
        assert_eq!(
            cluster.apply(set(0, 2, "#secret")),
            ClusterReply::AlreadyDecided { epoch: table.epoch }
        );
        assert_eq!((table.users.epoch, table.users.records.len()), (table.epoch, 1));
        assert!(!format!("{:?}", cluster.machine).contains("secret"));
        assert_eq!(
            ClusterMachine::decode_snapshot(&cluster.machine.encode_snapshot()),
            Ok(cluster.machine)
        );
    }

    #[test]
    fn the_most_users_survive_a_recovery_from_a_table_of_level_1() {
        let (mut cluster, rules) = (at_level_2(), "x".repeat(USERS_BYTES_MAX / USERS_MAX - 4));
        for too_many in [set(0, USERS_MAX + 1, ""), set(0, USERS_MAX, &format!("{rules}x"))] {
            decode_command(encode_command(&too_many)).unwrap_err();
            assert!(matches!(cluster.apply(too_many), ClusterReply::Invalid { .. }));
        }
        cluster.done(set(0, USERS_MAX, &rules));
        let users = Arc::clone(&cluster.machine.table().users);
        let old = RoutingTable::clone(&Cluster::formed(3, 2).machine.table());
        let table = old.with_newer_users(Arc::clone(&users)).recovered(NodeId(1), 0);
        let recover =
            ClusterCommand::Recover(Box::new(Recover { table, seed: 1, gone: [].into() }));
        let mut forced = Cluster::default();
        forced.done(decode_command(encode_command(&recover)).unwrap());
        assert_eq!(forced.machine.table().users, users);
    }

    /// These bytes belong to level 2.
    #[test]
    fn bytes_are_golden() {
        let bytes = encode_command(&set(7, 1, "on"));
        assert_eq!(hex(&bytes), "d2010d07010430303030026f6e010000");
        assert_eq!(decode_command(bytes), Ok(set(7, 1, "on")));
    }
}
