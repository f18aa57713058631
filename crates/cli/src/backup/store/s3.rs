//! A prefix in an S3 bucket.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use object_store::path::Path;
use object_store::{ObjectStore as _, ObjectStoreExt as _, PutMode};
use raftcache_storage::disk::FileReader;

use super::s3_client::{S3Client, S3Request, concurrently};
use super::s3_transfer::{S3Download, S3Upload};
use super::{BackupStore, FileResults, LOCK, Location, NewFile, StoreListing, StoreLock};
use crate::exit::Error;

const LOCK_BYTES_MAX: u64 = 1_024;

#[derive(Clone, Debug)]
pub(super) struct S3Store {
    client: S3Client,
    bucket: String,
    prefix: Path,
}

impl S3Store {
    /// From the part of a URL after `s3://`.
    pub(super) fn new(url: &str) -> Result<Self, Error> {
        let (bucket, prefix) = parse_url(url).ok_or_else(|| {
            // Without the URL, which may hold a secret.
            let form = "an S3 location is s3://BUCKET/PREFIX, without \"?\", \"..\" or \"//\"";
            Error::Usage(format!(
                "{form}; the endpoint and the credentials come from AWS_* variables"
            ))
        })?;
        Ok(S3Store { client: S3Client::from_env(bucket)?, bucket: bucket.to_owned(), prefix })
    }

    fn path(&self, name: &str) -> Path {
        // `join` alone would escape characters of a listed name.
        match object_store::path::PathPart::parse(name) {
            Ok(part) => self.prefix.clone().join(part),
            Err(_) => self.prefix.clone().join(name),
        }
    }

    fn delete(&self, name: &str) -> S3Request<()> {
        let path = self.path(name);
        self.client.start(|s3| async move {
            match s3.delete(&path).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                deleted => deleted,
            }
        })
    }

    fn lock_holder(&self) -> io::Result<Option<Vec<u8>>> {
        (self as &dyn BackupStore).read(LOCK, LOCK_BYTES_MAX)
    }

    fn put_lock(&self, token: &str, mode: PutMode) -> io::Result<()> {
        let (path, token) = (self.path(LOCK), token.to_owned().into());
        let put =
            self.client.start(|s3| async move { s3.put_opts(&path, token, mode.into()).await });
        put.wait().map(drop)
    }
}

fn parse_url(url: &str) -> Option<(&str, Path)> {
    let (bucket, prefix) = url.split_once('/').unwrap_or((url, ""));
    let is_name = bucket.starts_with(|c: char| c.is_ascii_alphanumeric())
        && bucket.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    let is_valid = is_name && !url.contains('?') && !url.contains("//");
    Path::parse(prefix).ok().filter(|_| is_valid).map(|prefix| (bucket, prefix))
}

impl BackupStore for S3Store {
    fn location(&self) -> Location {
        Location::from(format!("s3://{}/{}", self.bucket, self.prefix).trim_end_matches('/'))
    }

    fn is_remote(&self) -> bool {
        true
    }

    fn child(&self, name: &str) -> Arc<dyn BackupStore> {
        Arc::new(S3Store { prefix: self.path(name), ..self.clone() })
    }

    fn list(&self) -> io::Result<StoreListing> {
        let prefix = self.prefix.clone();
        let list =
            self.client.start(|s3| async move { s3.list_with_delimiter(Some(&prefix)).await });
        let found = list.wait()?;
        // A console marks a new folder by an object with the prefix's own name.
        let name =
            |path: &Path| path.filename().filter(|_| *path != self.prefix).map(str::to_owned);
        let sizes = found.objects.iter().filter_map(|it| Some((name(&it.location)?, it.size)));
        let sizes = BTreeMap::from_iter(sizes);
        Ok(StoreListing {
            files: sizes.keys().cloned().collect(),
            sizes,
            directories: found.common_prefixes.iter().filter_map(name).collect(),
        })
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn FileReader>> {
        Ok(Box::new(S3Download::open(&self.client, self.path(name), None).wait()?))
    }

    fn open_all(&self, files: Vec<(String, Option<u64>)>) -> FileResults<'_, Box<dyn FileReader>> {
        let files =
            files.into_iter().map(|(name, size)| ((name, size), S3Download::opened_bytes(size)));
        let opened = concurrently(files, |(name, size): (String, _)| {
            S3Download::open(&self.client, self.path(&name), size)
        });
        Box::new(opened.map(|file| file.map(|file| Box::new(file) as Box<dyn FileReader>)))
    }

    /// The reads around the conditional write serve a server that ignores the condition, and a write whose first
    /// reply was lost.
    fn lock(&self) -> io::Result<StoreLock> {
        let token = format!("{:032x}\n", rand::random::<u128>());
        if self.lock_holder()?.is_none() {
            match self.put_lock(&token, PutMode::Create) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    self.put_lock(&token, PutMode::Overwrite)?;
                }
                put => put?,
            }
            if self.lock_holder()?.as_deref() == Some(token.as_bytes()) {
                return Ok(Box::new(S3Lock(self.clone())));
            }
        }
        Err(io::Error::other(format!(
            "another run writes there, or was killed; use another name or, {}",
            (self as &dyn BackupStore).unlock_advice()
        )))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn NewFile>> {
        Ok(Box::new(S3Upload::new(self.client.clone(), self.path(name))))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.delete(name).wait()
    }

    fn remove_all(&self, names: Vec<String>) -> FileResults<'_, ()> {
        let names = names.into_iter().map(|name| (name, 0));
        Box::new(concurrently(names, |name: String| self.delete(&name)))
    }

    /// A prefix ends with its last object.
    fn remove_if_empty(&self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Debug)]
struct S3Lock(S3Store);

impl Drop for S3Lock {
    fn drop(&mut self) {
        // The credentials may lack the right to delete. A lock that stays hinders no reader.
        if let Err(error) = self.0.remove(LOCK) {
            eprintln!("warning: {} stays: {error}", self.0.location().join(LOCK).display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_a_bucket_and_a_literal_prefix() {
        for (url, prefix) in [("b", ""), ("b/", ""), ("b/x/y/", "x/y"), ("b/ü %41", "ü %41")] {
            let (bucket, parsed) = parse_url(url).unwrap();
            assert_eq!((bucket, parsed.as_ref()), ("b", prefix));
        }
        for url in ["", "/x", "../x", "id:secret@b/x", "host:9000/b", "b//x", "b/../x", "b/x?k=v"] {
            assert_eq!(parse_url(url), None, "{url}");
        }
    }
}
