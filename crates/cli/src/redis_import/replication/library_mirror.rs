//! Keeps the cluster's function libraries equal to the source's. Each master of a cluster replicates its own copy of a
//! change, so the changes are not replayed: the libraries are read again.

use anyhow::Context as _;

use super::LiveImport;
use super::replay_target::ReplayTarget;
use crate::redis_import::function_libraries::parse_libraries;
use crate::redis_server::connection::command;
use crate::redis_server::libraries::ServerLibraries;

impl ReplayTarget {
    pub async fn libraries(&self) -> anyhow::Result<ServerLibraries> {
        parse_libraries(self.call(command!["FUNCTION", "LIST", "WITHCODE"]).await?)
    }
}

impl LiveImport<'_> {
    /// Afterwards the totals count the libraries of this run alone.
    pub(super) async fn mirror_libraries(&self) -> anyhow::Result<()> {
        let mut theirs = ServerLibraries::new();
        for link in self.links.iter() {
            let listed =
                self.source.connect(&link.address(), 0).await?.add_libraries(&mut theirs).await;
            listed
                .context("cannot read the function libraries; --skip-functions leaves them out")?;
        }
        let ours = self.cluster.libraries().await?;
        // Also those that changed: a function may have moved from one library to another.
        for (name, _) in ours.iter().filter(|(name, code)| theirs.get(*name) != Some(code)) {
            self.cluster.call(command!["FUNCTION", "DELETE", name]).await?;
        }
        let mut writer = self.writer.lock().await;
        let count = theirs.len();
        theirs.retain(|name, codes| ours.get(name) != Some(&*codes));
        writer.totals.libraries_copied = (count - theirs.len()) as u64;
        writer.totals.libraries_failed = 0;
        writer.copy_libraries(theirs, &ServerLibraries::new()).await
    }
}
