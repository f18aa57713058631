//! Copies function libraries.

use anyhow::Context as _;
use bytes::Bytes;
use raftcache_client::CallReply;

use super::batch_writer::BatchWriter;
use crate::existing_keys::script_runner::{UNEXPECTED, items};
use crate::key_report::name_library;
use crate::redis_server::connection::command;
use crate::redis_server::libraries::ServerLibraries;

/// Reads the cluster's reply to `FUNCTION LIST WITHCODE`.
pub(super) fn parse_libraries(reply: CallReply) -> anyhow::Result<ServerLibraries> {
    let entry = |library: &CallReply| {
        Some((text_of(library, "library_name")?, [text_of(library, "library_code")?].into()))
    };
    items(reply)?.iter().map(entry).collect::<Option<_>>().context(UNEXPECTED)
}

fn text_of(library: &CallReply, wanted: &str) -> Option<Bytes> {
    let CallReply::Map(pairs) = library else { return None };
    pairs.iter().find_map(|pair| match pair {
        (CallReply::Value(name), CallReply::Value(text)) if name == wanted => Some(text.clone()),
        _ => None,
    })
}

impl BatchWriter {
    /// Copies all libraries of a source, and counts those that only the cluster has.
    pub async fn import_libraries(&mut self, libraries: ServerLibraries) -> anyhow::Result<()> {
        let listed = self.comparer.scripts.call(command!["FUNCTION", "LIST", "WITHCODE"]).await;
        let existing = listed.and_then(parse_libraries).context(
            "cannot read the cluster's function libraries; --skip-functions leaves them out",
        )?;
        self.totals.libraries_only_in_cluster =
            existing.keys().filter(|name| !libraries.contains_key(*name)).count() as u64;
        self.copy_libraries(libraries, &existing).await
    }

    /// A library that does not load, or whose `existing` namesake has other code, is named and counted.
    pub async fn copy_libraries(
        &mut self,
        libraries: ServerLibraries,
        existing: &ServerLibraries,
    ) -> anyhow::Result<()> {
        for (name, mut codes) in libraries {
            let Some(code) = codes.pop_first().filter(|_| codes.is_empty()) else {
                self.fail_library(&name, "its code differs between the source's masters")?;
                continue;
            };
            match existing.get(&name).filter(|_| !self.replace) {
                Some(ours) if ours.contains(&code) => self.totals.libraries_present += 1,
                Some(_) => {
                    self.totals.libraries_different += 1;
                    name_library(&name, "the cluster has other code")?;
                }
                None if self.totals.dry_run => self.totals.libraries_copied += 1,
                None => self.load_library(&name, code).await?,
            }
        }
        Ok(())
    }

    async fn load_library(&mut self, name: &[u8], code: Bytes) -> anyhow::Result<()> {
        let mut load = command!["FUNCTION", "LOAD"];
        load.extend(self.replace.then(|| Bytes::from("REPLACE")).into_iter().chain([code]));
        match Box::pin(self.client.call(load)).await {
            Ok(CallReply::Error(error)) => {
                self.fail_library(name, &format!("the cluster answers {error}"))?
            }
            Ok(_) => self.totals.libraries_copied += 1,
            Err(error) => self.fail_library(name, &error.to_string())?,
        }
        Ok(())
    }

    fn fail_library(&mut self, name: &[u8], why: &str) -> anyhow::Result<()> {
        self.totals.libraries_failed += 1;
        Ok(name_library(name, why)?)
    }
}
