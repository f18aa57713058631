//! What an admin call needs of its user. A rule that denies a Redis command also denies the calls that do the like.

use super::denial::Access;
use crate::redis::command_table;
use crate::redis::row::Row;

/// Among twins, it stands for every command of the category.
const ALL_ADMIN: &str = "@admin";

/// The commands of Redis's `@admin` that have no row. Rules may name them.
const UNSERVED_ADMIN: &str = "\
    bgrewriteaof bgsave failover psync replconf replicaof save shutdown slaveof sync config|rewrite module|load \
    module|loadex module|unload cluster|addslots cluster|addslotsrange cluster|bumpepoch cluster|delslots \
    cluster|delslotsrange cluster|failover cluster|flushslots cluster|forget cluster|meet cluster|replicate cluster|reset \
    cluster|set-config-epoch cluster|setslot";

/// The rights for one kind of admin call, besides `+@admin` itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OrderRight {
    /// The Redis commands that do the like. No rule of the user may deny one.
    twins: &'static [&'static str],
    /// The access to all keys, if the call needs any.
    pub(super) all_keys: Option<Access>,
}

impl OrderRight {
    /// For a call without a twin.
    pub const OPERATE: Self = Self::like(&[ALL_ADMIN]);
    /// For a call that may give up keys.
    pub const RECOVER: Self = Self::like(&[ALL_ADMIN, "flushall"]);
    pub const LIST_LOCKS: Self = Self::like(&[ALL_ADMIN, "scan"]);
    pub const BREAK_LOCK: Self = Self::like(&[ALL_ADMIN, "del"]);
    pub const CONFIGURE: Self = Self::like(&["config|set"]);
    pub const RESTORE: Self = Self::like(&["restore", "set"]).on_all_keys(Access::WRITE);

    /// For a call that does what these commands or subcommands do.
    pub const fn like(twins: &'static [&'static str]) -> Self {
        OrderRight { twins, all_keys: None }
    }

    pub const fn on_all_keys(self, access: Access) -> Self {
        OrderRight { all_keys: Some(access), ..self }
    }

    /// The name of each twin, and its row if raftcache serves it.
    pub(super) fn twins(self) -> impl Iterator<Item = (&'static str, Option<&'static Row>)> {
        let all_admin = self.twins.contains(&ALL_ADMIN).then(|| {
            let served = rows().filter(|row| row.is_in(ALL_ADMIN)).map(|row| (row.name, Some(row)));
            served.chain(UNSERVED_ADMIN.split(' ').map(|name| (name, None)))
        });
        let named = self.twins.iter().filter(|name| **name != ALL_ADMIN);
        let named = named.map(|name| (*name, rows().find(|row| row.name == *name)));
        named.chain(all_admin.into_iter().flatten())
    }
}

fn rows() -> impl Iterator<Item = &'static Row> {
    command_table::commands().iter().copied().chain(command_table::subcommands())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::acl::{Denial, Rights};

    fn check(rules: &str, right: OrderRight) -> Result<(), Denial> {
        Rights::parse(rules.as_bytes()).unwrap().check_order(right)
    }

    #[test]
    fn a_denied_command_denies_its_twins() {
        use OrderRight as Right;
        for (rules, right, denied) in [
            ("+@all -config -flushall -acl", Right::CONFIGURE, Some("config|set")),
            ("+@all -config|set", Right::CONFIGURE, Some("config|set")),
            ("+@all -config +config|set", Right::CONFIGURE, None),
            ("+@admin -acl", Right::CONFIGURE, None),
            ("+@all -config|set", Right::OPERATE, Some("config|set")),
            ("+@all -shutdown", Right::OPERATE, Some("shutdown")),
            ("-shutdown +@admin", Right::OPERATE, None),
            ("+@all -flushall -keys", Right::OPERATE, None),
            ("+@all -flushall", Right::RECOVER, Some("flushall")),
            ("+@admin", Right::RECOVER, None),
            ("~* +@admin", Right::RESTORE, None),
            ("~* +@all -@write", Right::RESTORE, Some("restore")),
            ("+@admin -config (+config)", Right::CONFIGURE, Some("config|set")),
            ("+@all -config (+@admin)", Right::OPERATE, None),
        ] {
            assert_eq!(check(rules, right).err(), denied.map(Denial::Command), "{rules}");
        }
    }

    #[test]
    fn a_rule_can_name_each_command_of_the_admin_category() {
        for (name, _) in OrderRight::OPERATE.twins() {
            assert!(check(&format!("+@all -{name}"), OrderRight::OPERATE).is_err(), "{name}");
        }
    }
}
