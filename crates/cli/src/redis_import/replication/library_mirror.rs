//! Keeps the cluster's function libraries equal to the source's. Each master of a cluster replicates its own copy of a
//! change, so the changes are not replayed: the libraries are read again.

use anyhow::{Context as _, bail};
use bytes::Bytes;
use raftcache_client::CallReply;

use super::LiveImport;
use super::replay_target::{ReplayTarget, UNEXPECTED_REPLY};
use crate::redis_server::connection::command;
use crate::redis_server::libraries::ServerLibraries;

impl ReplayTarget {
    pub async fn libraries(&self) -> anyhow::Result<ServerLibraries> {
        let reply = self.call(command!["FUNCTION", "LIST", "WITHCODE"]).await?;
        let CallReply::Array(libraries) = reply else { bail!(UNEXPECTED_REPLY) };
        let entry = |library| {
            Some((text_of(library, "library_name")?, [text_of(library, "library_code")?].into()))
        };
        libraries.iter().map(entry).collect::<Option<_>>().context(UNEXPECTED_REPLY)
    }
}

fn text_of(library: &CallReply, wanted: &str) -> Option<Bytes> {
    let CallReply::Map(pairs) = library else { return None };
    pairs.iter().find_map(|pair| match pair {
        (CallReply::Value(name), CallReply::Value(text)) if name == wanted => Some(text.clone()),
        _ => None,
    })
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
        writer.copy_libraries(theirs).await
    }
}
