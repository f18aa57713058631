//! After `finish`, the old build neither starts on an upgraded directory nor joins with an empty one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use raftcache_client::shared::clock::now;

use super::{ANSWERS, Progress, wait_for};
use crate::cluster::{Build, Processes};
use crate::nodes::listed;
use crate::wire::page;

/// What the old build must say of an upgraded directory.
const NEWER_DIRECTORY: &str = "format 22";
/// What it must say when the cluster refuses it.
const NEWER_CLUSTER: &str = "the cluster is at level 6";
/// How long it is watched after that, if it keeps trying.
const WATCHED: Duration = Duration::from_secs(3);

/// Tries the old build on the directory of the node at `at`, then with an empty one under that node's id and under a new
/// id. Afterwards the node runs the new build on its own directory again.
pub(super) async fn is_refused(processes: &mut Processes, at: usize) -> anyhow::Result<()> {
    let nodes = processes.nodes();
    tokio::task::block_in_place(|| processes.stop(at))?;
    does_not_start(processes, at).await?;
    let data = processes.data(at).to_owned();
    let kept = data.with_extension("kept");
    std::fs::rename(&data, &kept)?;
    does_not_join(processes, at).await?;
    std::fs::rename(&kept, &data)?;
    processes.start_as(at, Build::New)?;

    does_not_join(processes, nodes.len()).await?;
    let registered = listed(&nodes[(at + 1) % nodes.len()]).await?;
    ensure!(registered.len() == nodes.len(), "the old build has registered: {registered:?}");
    Ok(())
}

async fn does_not_start(processes: &mut Processes, at: usize) -> anyhow::Result<()> {
    let (before, from) = (contents(processes.data(at))?, processes.logged(at)?.len());
    processes.start_as(at, Build::Old)?;
    let look = async || match processes.exited(at)? {
        Some(status) => {
            let said = processes.logged(at)?.split_off(from);
            let refused =
                status.code().is_some_and(|code| code != 0) && said.contains(NEWER_DIRECTORY);
            ensure!(refused, "the old build must fail with `{NEWER_DIRECTORY}`: {status}\n{said}");
            Ok(Progress::Reached)
        }
        None => Ok(Progress::NotYet("it runs".to_owned())),
    };
    wait_for("the old build to refuse an upgraded directory", look).await?;
    let changed = changes(&before, &contents(processes.data(at))?);
    ensure!(changed.is_empty(), "the old build has changed an upgraded directory: {changed:?}");
    Ok(())
}

/// The node at `at` has no directory, before and afterwards.
async fn does_not_join(processes: &mut Processes, at: usize) -> anyhow::Result<()> {
    let (node, from) = (processes.node(at).clone(), processes.logged(at)?.len());
    processes.start_as(at, Build::Old)?;
    let mut refused_at = None;
    let look = async || {
        let ready = matches!(page(&node, "/ready", ANSWERS).await, Ok((200, _)));
        let (exited, said) = (processes.exited(at)?, processes.logged(at)?.split_off(from));
        ensure!(!ready, "the old build has joined as {}:\n{said}", node.name);
        if said.contains(NEWER_CLUSTER) {
            ensure!(exited.is_none_or(|status| !status.success()), "a refusal exits 0:\n{said}");
            if exited.is_some() || refused_at.get_or_insert_with(now).elapsed() >= WATCHED {
                return Ok(Progress::Reached);
            }
        }
        ensure!(exited.is_none(), "the old build has ended without `{NEWER_CLUSTER}`:\n{said}");
        Ok(Progress::NotYet(format!("its last line is {:?}", said.lines().last())))
    };
    let refused =
        wait_for(&format!("the old build to say `{NEWER_CLUSTER}` as {}", node.name), look).await;
    processes.wipe(at)?;
    refused
}

/// Every file with its bytes, and every directory.
type Contents = BTreeMap<PathBuf, Option<Vec<u8>>>;

fn contents(dir: &Path) -> anyhow::Result<Contents> {
    let (mut found, mut left) = (Contents::new(), vec![dir.to_owned()]);
    while let Some(dir) = left.pop() {
        for entry in std::fs::read_dir(&dir).with_context(|| dir.display().to_string())? {
            let path = entry?.path();
            let bytes = if path.is_dir() { None } else { Some(std::fs::read(&path)?) };
            left.extend(bytes.is_none().then(|| path.clone()));
            found.insert(path, bytes);
        }
    }
    Ok(found)
}

/// Paths that were changed, removed or added.
fn changes(before: &Contents, after: &Contents) -> Vec<PathBuf> {
    let added = after.keys().filter(|path| !before.contains_key(*path));
    let changed = before.keys().filter(|path| before.get(*path) != after.get(*path));
    changed.chain(added).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_byte_and_a_file_that_is_set_aside_are_seen() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name| dir.path().join(name);
        std::fs::create_dir(path("wal")).unwrap();
        std::fs::write(path("wal/1"), "a").unwrap();
        let before = contents(dir.path()).unwrap();
        let changed = || changes(&before, &contents(dir.path()).unwrap());
        assert!(changed().is_empty());
        std::fs::write(path("wal/1"), "b").unwrap();
        assert_eq!(changed(), [path("wal/1")]);
        std::fs::rename(path("wal"), path("set-aside")).unwrap();
        assert_eq!(changed(), ["wal", "wal/1", "set-aside", "set-aside/1"].map(path));
    }
}
