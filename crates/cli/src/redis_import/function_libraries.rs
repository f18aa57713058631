//! Copies function libraries.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use bytes::Bytes;
use raftcache_client::CallReply;

use super::copy_key::{KeyCopier, KeyResult, NEEDS_UPGRADE};
use super::source_server::{SourceConnection, UNEXPECTED, array, bulk, command, field};

/// The code of each library, by name. The masters of a cluster can disagree.
pub(super) type SourceLibraries = BTreeMap<Bytes, BTreeSet<Bytes>>;

impl SourceConnection {
    pub async fn add_libraries(&mut self, libraries: &mut SourceLibraries) -> anyhow::Result<()> {
        // A source without libraries need not allow `FUNCTION`.
        let info = self.info("memory").await?;
        let has_some = match info.lines().find_map(|line| line.strip_prefix("number_of_libraries:"))
        {
            Some(count) => count != "0",
            None => self.knows(command!["FUNCTION", "LIST"]).await?,
        };
        if has_some {
            for library in array(&self.ask(command!["FUNCTION", "LIST", "WITHCODE"]).await?)? {
                let text = |name| bulk(field(array(library)?, name).context(UNEXPECTED)?);
                libraries.entry(text("library_name")?).or_default().insert(text("library_code")?);
            }
        }
        Ok(())
    }
}

impl KeyCopier {
    pub async fn copy_library(&self, codes: BTreeSet<Bytes>) -> KeyResult {
        if !self.has_level_three {
            return KeyResult::Failed(format!("functions {NEEDS_UPGRADE}"));
        }
        if codes.len() > 1 {
            return KeyResult::Failed("its code differs between the source's masters".to_owned());
        }
        let mut load = command!["FUNCTION", "LOAD"];
        load.extend(self.replace.then(|| Bytes::from("REPLACE")).into_iter().chain(codes));
        match Box::pin(self.client.call(load)).await {
            Ok(CallReply::Error(error))
                if error.starts_with("ERR Library '") && error.ends_with("already exists") =>
            {
                KeyResult::Present
            }
            Ok(CallReply::Error(error)) => {
                KeyResult::Failed(format!("the cluster answers {error}"))
            }
            Ok(_) => KeyResult::Copied,
            Err(error) => KeyResult::Failed(error.to_string()),
        }
    }
}
