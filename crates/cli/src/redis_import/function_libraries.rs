//! Copies function libraries.

use bytes::Bytes;
use raftcache_client::CallReply;

use super::batch_writer::BatchWriter;
use crate::key_report::name_library;
use crate::redis_server::connection::command;
use crate::redis_server::libraries::ServerLibraries;

impl BatchWriter {
    pub async fn copy_libraries(&mut self, libraries: ServerLibraries) -> anyhow::Result<()> {
        for (name, mut codes) in libraries {
            match codes.pop_first().filter(|_| codes.is_empty()) {
                Some(code) => self.copy_library(&name, code).await?,
                None => {
                    self.fail_library(&name, "its code differs between the source's masters")?
                }
            }
        }
        Ok(())
    }

    /// A library that does not load is named and counted.
    pub async fn copy_library(&mut self, name: &[u8], code: Bytes) -> anyhow::Result<()> {
        let mut load = command!["FUNCTION", "LOAD"];
        load.extend(self.replace.then(|| Bytes::from("REPLACE")).into_iter().chain([code]));
        let reply = Box::pin(self.client.call(load)).await;
        match reply {
            Ok(CallReply::Error(error))
                if error.starts_with("ERR Library '") && error.ends_with("already exists") =>
            {
                self.totals.libraries_present += 1;
            }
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
