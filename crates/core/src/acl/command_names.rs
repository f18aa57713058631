//! The command names that rules may use, and their spelling in stored rules.
//!
//! A build of level 2 disables a user whose rules have a name that it does not know. But it accepts any text after a
//! command that it refuses, and ignores that rule. So newer names are stored behind `sync|`.

use crate::redis::command_table;
use crate::redis::locks;
use crate::redis::modules::module_of;
use crate::types::Level;

const STORED_PREFIX: &str = "sync|";

/// The commands that level 2 refused. Stored rules may name them, also with any text after a `|`. This list never changes.
const REFUSED_AT_LEVEL_2: &str = "\
    bgrewriteaof bgsave dump failover fcall fcall_ro function geoadd geodist geohash geopos georadius georadius_ro \
    georadiusbymember georadiusbymember_ro geosearch geosearchstore hexpire hexpireat hexpiretime hgetdel hgetex hpersist \
    hpexpire hpexpireat hpexpiretime hpttl hsetex httl lastsave lcs lolwut migrate module monitor pfadd pfcount pfdebug \
    pfmerge pfselftest psync replconf replicaof restore restore-asking role save shutdown slaveof sort sort_ro swapdb sync \
    xack xackdel xautoclaim xclaim xdelex xgroup xpending xreadgroup";

/// Names that level 2 does not know, besides the commands of modules. A container stands for its subcommands too.
pub(super) const NEWER_NAMES: &str = "\
    @bloom @json client|capa client|import-source cluster|cancelslotmigrations cluster|flushslot cluster|getslotmigrations \
    cluster|migrateslots cluster|myshardid cluster|slot-stats cluster|syncslots clusterscan commandlog increx sentinel waitaof \
    xcfgset xidmprecord xnack";

/// The categories and commands of Redis 8 that raftcache lacks. A rule that names one has no effect.
const ABSENT_NAMES: &str = "\
    @array @cms @cuckoo @search @tdigest @timeseries @topk \
    arcount ardel ardelrange arget argetrange argrep arinfo arinsert arlastitems arlen armget armset arnext arop arring \
    arscan arseek arset \
    cf.add cf.addnx cf.compact cf.count cf.debug cf.del cf.exists cf.info cf.insert cf.insertnx cf.loadchunk cf.mexists \
    cf.reserve cf.scandump \
    cluster|migration \
    cms.incrby cms.info cms.initbydim cms.initbyprob cms.merge cms.query \
    ft._aliasaddifnx ft._aliasdelifx ft._alterifnx ft._createifnx ft._dropifx ft._dropindexifx ft._list ft._restoreifnx \
    ft.add ft.aggregate ft.aliasadd ft.aliasdel ft.aliaslist ft.aliasupdate ft.alter ft.config ft.config|get \
    ft.config|help ft.config|set ft.create ft.cursor ft.cursor|del ft.cursor|gc ft.cursor|profile ft.cursor|read ft.debug \
    ft.del ft.dictadd ft.dictdel ft.dictdump ft.drop ft.dropindex ft.explain ft.explaincli ft.get ft.hybrid ft.info \
    ft.mget ft.profile ft.safeadd ft.search ft.spellcheck ft.sugadd ft.sugdel ft.sugget ft.suglen ft.synadd ft.syndump \
    ft.synupdate ft.tagvals search.clusterinfo search.clusterrefresh search.clusterset \
    hotkeys hotkeys|get hotkeys|help hotkeys|reset hotkeys|start hotkeys|stop \
    tdigest.add tdigest.byrank tdigest.byrevrank tdigest.cdf tdigest.create tdigest.info tdigest.max tdigest.merge \
    tdigest.min tdigest.quantile tdigest.rank tdigest.reset tdigest.revrank tdigest.trimmed_mean \
    topk.add topk.count topk.incrby topk.info topk.list topk.query topk.reserve \
    trimslots \
    ts.add ts.alter ts.create ts.createrule ts.decrby ts.del ts.deleterule ts.get ts.incrby ts.info ts.madd ts.mget \
    ts.mrange ts.mrevrange ts.nrange ts.nrevrange ts.queryindex ts.querylabels ts.range ts.read ts.revrange \
    timeseries.clusterset timeseries.refreshcluster \
    vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim";

/// Whether `name` is `command`, or one of its subcommands.
pub(super) fn is_within(name: &str, command: &str) -> bool {
    name.strip_prefix(command).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
}

fn is_listed(name: &str, list: &str) -> bool {
    list.split(' ').any(|command| is_within(name, command))
}

fn is_newer(name: &str) -> bool {
    is_listed(name, NEWER_NAMES) || module_of(name).is_some() || is_absent(name, true)
}

/// Whether a name, in lower case, is one that only Redis 8 has. A rule that `allows` may add a first argument.
pub(super) fn is_absent(name: &str, allows: bool) -> bool {
    // The search module registers its commands again, as `_FT.*`.
    let name = name.strip_prefix('_').filter(|name| name.starts_with("ft.")).unwrap_or(name);
    let names = || ABSENT_NAMES.split(' ');
    let takes_argument = |command: &str| {
        !command.starts_with('@') && names().filter(|it| is_within(it, command)).eq([command])
    };
    names().any(|it| it == name)
        || name.split_once('|').is_some_and(|(command, argument)| {
            allows && !argument.is_empty() && takes_argument(command)
        })
}

/// Whether a rule may name this command or subcommand, in lower case.
pub(super) fn is_acl_name(name: &str) -> bool {
    command_table::is_known(name) || is_listed(name, REFUSED_AT_LEVEL_2)
}

/// The lowest level whose builds all know the commands in a user's stored rules. A build disables a user otherwise.
pub fn level_of_rules(rules: &str) -> Level {
    let is_lock_command = |rule: &str| {
        let name = rule.trim_matches(['(', ')']).strip_prefix(['+', '-']);
        let row = name.and_then(|name| command_table::find(name.split('|').next()?.as_bytes()));
        row.is_some_and(|row| row.group == locks::GROUP)
    };
    if rules.split(' ').any(is_lock_command) { Level::LOCK_WAITS } else { Level::ONE }
}

/// The text that precedes a name in a stored rule.
pub(super) fn stored_prefix(name: &str) -> &'static str {
    if is_newer(name) { STORED_PREFIX } else { "" }
}

/// The newer name that a stored name stands for.
pub(super) fn newer_name(stored: &str) -> Option<&str> {
    stored.strip_prefix(STORED_PREFIX).filter(|name| is_newer(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_of_level_2_are_stored_plainly() {
        let rows = command_table::commands().iter().copied().chain(command_table::subcommands());
        let plain = rows.filter(|row| {
            stored_prefix(row.name).is_empty() && !is_listed(row.name, REFUSED_AT_LEVEL_2)
        });
        let plain = plain.filter(|row| level_of_rules(&format!("+{}", row.name)) == Level::ONE);
        // The rows of level 2, and the subcommands that it knew without serving them.
        assert_eq!(plain.count(), 290, "a new name needs its level in `level_of_rules`");
    }

    #[test]
    fn a_rule_that_names_a_lock_command_needs_its_level() {
        for rules in ["on ~* -@all +lock.acquire", "on (~a -lock.renew)", "(+lock.release|k ~*)"] {
            assert_eq!(level_of_rules(rules), Level::LOCK_WAITS, "{rules}");
        }
        assert_eq!(level_of_rules("on ~lock.acquire +@all -set"), Level::ONE);
    }
}
