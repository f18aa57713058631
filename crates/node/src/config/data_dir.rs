//! Which data directory a node uses when `RAFTCACHE_DATA_DIR` is written for `RAFTCACHE_NODE__DATA_DIR`.
//!
//! This variable never moves a node that has data: in another directory it would start empty. For the same reason
//! `node.data_dir` itself is taken literally, also with a `~` that no shell has expanded.

use std::path::{Path, PathBuf};

use raftcache_admin_model::user_input::unquoted;
use raftcache_core::types::NodeId;
use raftcache_storage::disk::RealDisk;
use raftcache_storage::identity::{self, Error};
use rustix::fs::{Access, access};

use super::{Node, Problem, env_text};

pub(super) const KEY: &str = "node.data_dir";
/// What people guess from the flag `--data-dir`.
pub(super) const VARIABLE: &str = "RAFTCACHE_DATA_DIR";

/// A directory in which a node has ever started has at least one of these.
const TRACES: [&str; 3] = ["identity", "controller", "founders"];

/// Sets `node.data_dir` to the directory to use. Returns true if [`VARIABLE`] named it. `is_given`: whether a source
/// has set the key itself. Writes nothing.
///
/// # Errors
/// The node would start empty in another directory than the one that [`VARIABLE`] names, which may be its only volume.
pub(super) fn resolve(
    node: &mut Node,
    is_given: bool,
    env: &[(String, String)],
    warnings: &mut Vec<String>,
) -> Result<bool, Problem> {
    let home = env_text::value(env, "HOME");
    let written = &node.data_dir;
    if let Some(expanded) = written.to_str().map(|text| expand(text, home))
        && (expanded != *written || written.starts_with("~"))
    {
        warnings.push(format!(
            "{KEY} is {written:?}, which the node takes literally: write the full path, without ~, \
             quotes or space around it, and move the data there"
        ));
    }
    let Some(named) = env_text::value(env, VARIABLE).map(|text| expand(text, home)) else {
        return Ok(false);
    };
    let right = env_text::variable(KEY);
    let is_empty = named.as_os_str().is_empty();
    let switched = match named {
        _ if is_given && named == node.data_dir => return Ok(false),
        _ if is_empty => Err("it is empty".to_owned()),
        _ if is_given => Err(format!("{KEY} is set")),
        _ => switch(node, &named),
    };
    let dir = &node.data_dir;
    warnings.push(match &switched {
        Err(why) if !is_empty && !has_traces(dir) => {
            let problem = format!(
                "cannot be used, and the node would start empty in {dir:?}: {why}; the setting is {right}"
            );
            return Err(Problem::of(VARIABLE, problem));
        }
        Ok(()) => format!("{VARIABLE} is read as {right}, so the node uses {dir:?}: rename it"),
        Err(why) => format!(
            "{VARIABLE} is ignored, and the node uses {dir:?}: {why}; the setting is {right}"
        ),
    });
    Ok(switched.is_ok())
}

fn has_traces(dir: &Path) -> bool {
    TRACES.iter().any(|name| dir.join(name).exists())
}

/// The path without quotes and space around it, and with `home` for a leading `~`.
pub(super) fn expand(text: &str, home: Option<&str>) -> PathBuf {
    let path = Path::new(unquoted(text));
    match (path.strip_prefix("~"), home) {
        (Ok(rest), Some(home)) => Path::new(home).join(rest),
        _ => path.to_owned(),
    }
}

/// Makes `wanted` the node's directory, unless that leaves data behind or keeps the node from starting.
///
/// # Errors
/// The reason why the node keeps its directory.
fn switch(node: &mut Node, wanted: &Path) -> Result<(), String> {
    let current = &node.data_dir;
    let is_same = current == wanted
        || current.canonicalize().is_ok_and(|it| wanted.canonicalize().is_ok_and(|to| to == it));
    if !is_same {
        if has_traces(current) {
            return Err(format!("its data is there (stop the node and move it to use {wanted:?})"));
        }
        match identity::read_as(&RealDisk, wanted, NodeId(node.id)) {
            // Probably this node's data. If it is unusable, the start must fail rather than continue empty elsewhere.
            Ok(Some(_)) | Err(Error::Damaged { .. } | Error::Format { .. }) => {}
            Err(error @ Error::OtherNode { .. }) => return Err(error.to_string()),
            Ok(None) if is_writable(wanted) => {}
            Ok(None) => return Err(format!("it cannot write to {wanted:?}")),
            Err(error) => return Err(format!("it cannot write to {wanted:?} ({error})")),
        }
    }
    node.data_dir = wanted.to_owned();
    Ok(())
}

/// The node creates missing directories, so the nearest existing ancestor must be writable.
fn is_writable(dir: &Path) -> bool {
    let nearest = dir.ancestors().find(|dir| dir.symlink_metadata().is_ok());
    let nearest = nearest.unwrap_or(Path::new("."));
    nearest.is_dir() && access(nearest, Access::WRITE_OK | Access::EXEC_OK).is_ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use raftcache_storage::identity::Identity;

    use super::*;

    fn start_in(dir: &Path, node: u64) {
        std::fs::create_dir_all(dir).unwrap();
        Identity::start(Arc::new(RealDisk), dir, NodeId(node), None, false, || 1).unwrap();
    }

    /// The directory of node 1 with `node.data_dir` at `current`, and the warnings. If it does not start: no directory, and why.
    fn resolved(current: &Path, is_given: bool, env: &[(&str, &Path)]) -> (PathBuf, String) {
        let mut node = Node { id: 1, data_dir: current.to_owned(), ..Node::default() };
        let env = env.iter().map(|(name, path)| ((*name).to_owned(), path.display().to_string()));
        let mut warnings = Vec::new();
        match resolve(&mut node, is_given, &env.collect::<Vec<_>>(), &mut warnings) {
            Ok(_) => (node.data_dir, warnings.concat()),
            Err(problem) => (PathBuf::new(), problem.to_string()),
        }
    }

    #[test]
    fn the_guessed_variable_counts_only_where_that_does_no_harm() {
        let root = tempfile::tempdir().unwrap();
        let [default, volume, other, file] =
            ["data", "volume/a", "other", "file"].map(|name| root.path().join(name));
        let expect = |is_given, named: &Path, used: &Path, says: &str| {
            let (dir, said) = resolved(&default, is_given, &[(VARIABLE, named)]);
            assert_eq!(dir, used, "{said}");
            assert!(said.contains(says) && said.contains("RAFTCACHE_NODE__DATA_DIR"), "{said}");
        };
        expect(false, &volume, &volume, "is read as");
        assert!(!default.exists() && !volume.exists(), "reading creates nothing");
        start_in(&volume, 1);
        expect(false, &volume, &volume, "is read as");
        let refused = Path::new("");
        expect(true, &volume, refused, "node.data_dir is set");
        expect(false, Path::new(""), &default, "is empty");
        start_in(&other, 2);
        expect(false, &other, refused, "belongs to node 2");
        std::fs::write(&file, "").unwrap();
        expect(false, &file.join("below"), refused, "cannot write");
        std::fs::write(other.join("identity"), "damaged").unwrap();
        expect(false, &other, &other, "is read as");
        start_in(&default, 1);
        expect(false, &volume, &default, "its data is there");
        expect(true, &volume, &default, "node.data_dir is set");
        assert_eq!(resolved(&volume, true, &[(VARIABLE, &volume)]), (volume, String::new()));
    }

    #[test]
    fn a_tilde_or_a_line_end_in_the_key_stays_and_is_warned_of() {
        let home = tempfile::tempdir().unwrap();
        for written in ["~/cache", "/var/lib/cache\r"].map(Path::new) {
            let (dir, said) = resolved(written, true, &[("HOME", home.path())]);
            assert!(dir == written && said.contains("takes literally"), "{said}");
        }
        let env = [("HOME", home.path()), (VARIABLE, Path::new("~/cache\r"))];
        assert_eq!(resolved(&home.path().join("data"), false, &env).0, home.path().join("cache"));
    }
}
