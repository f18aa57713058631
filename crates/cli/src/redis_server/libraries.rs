//! Reads the function libraries of a Redis server.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context as _;
use bytes::Bytes;

use super::connection::{RedisConnection, UNEXPECTED, array, bulk, command, field};

/// The code of each library, by name. The masters of a cluster can disagree.
pub(crate) type ServerLibraries = BTreeMap<Bytes, BTreeSet<Bytes>>;

impl RedisConnection {
    pub async fn add_libraries(&mut self, libraries: &mut ServerLibraries) -> anyhow::Result<()> {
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
