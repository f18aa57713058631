//! The libraries of `FUNCTION LOAD` as the routing table holds them, from level 3 on (docs/adr/0013-scripts.md).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::script::ScriptSource;
use crate::types::{NodeId, RoutingEpoch};

pub const LIBRARIES_MAX: usize = 1024;
/// Most bytes of all libraries, by `Library::bytes`. One log entry of the controller may hold them all.
pub const LIBRARIES_BYTES_MAX: usize = 4 << 20;
/// Longest name of a library or a function.
pub const NAME_BYTES_MAX: usize = 256;
/// Counted for each library and function besides its texts. It covers their encoding.
pub const ITEM_BYTES: usize = 64;

/// The flags of a function. Each is the bit of its place: append only.
pub const FLAG_NAMES: [&str; 5] =
    ["no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"];

/// A function, as its library registers it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FunctionInfo {
    pub name: String,
    pub description: Option<Bytes>,
    /// See `FLAG_NAMES`.
    pub flags: u8,
}

impl FunctionInfo {
    pub fn is_read_only(&self) -> bool {
        self.flags & 1 != 0
    }
}

/// The node that loads a library runs it to find its functions, so the controller needs no interpreter.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Library {
    pub name: String,
    pub source: ScriptSource,
    pub functions: Vec<FunctionInfo>,
}

impl Library {
    pub fn bytes(&self) -> usize {
        let of_function = |function: &FunctionInfo| {
            ITEM_BYTES + function.name.len() + function.description.as_ref().map_or(0, Bytes::len)
        };
        let functions: usize = self.functions.iter().map(of_function).sum();
        ITEM_BYTES + self.name.len() + self.source.text.len() + functions
    }
}

/// Why a change is refused. The texts are Redis's, where it has the case.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Error {
    #[error("Library '{0}' already exists")]
    LibraryExists(String),
    #[error("Function {0} already exists")]
    FunctionExists(String),
    #[error("Library not found")]
    NotFound,
    #[error(
        "a cluster holds at most {LIBRARIES_MAX} libraries, with {LIBRARIES_BYTES_MAX} bytes together"
    )]
    Full,
}

/// What happens to the stored libraries when others are added.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AddPolicy {
    /// A name in use is an error.
    Append,
    /// A name in use is an error, unless the stored library is the same.
    AppendOrRepeat,
    Replace,
    /// All others are removed.
    Flush,
}

/// The change that a client asks for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LibraryChange {
    Add(Vec<Library>, AddPolicy),
    Delete(String),
}

/// The state of the source that a follower cluster has copied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopiedLibraries {
    /// The follower's `ShardRole::since`.
    pub since: RoutingEpoch,
    /// A routing epoch of the source.
    pub source_epoch: RoutingEpoch,
}

/// A command of the controller, encoded by postcard. It applies only to the libraries of the epoch `after`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LibraryEdit {
    pub after: RoutingEpoch,
    pub author: NodeId,
    /// `None` for a client's change.
    pub copied: Option<CopiedLibraries>,
    pub removed: Vec<String>,
    pub added: Vec<Library>,
}

impl LibraryEdit {
    pub fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.added.is_empty()
    }
}

/// A function with its library.
#[derive(Clone, Copy, Debug)]
pub struct StoredFunction<'a> {
    pub info: &'a FunctionInfo,
    pub source: &'a ScriptSource,
    /// The routing epoch at which the library got this code.
    pub loaded: RoutingEpoch,
}

/// The result of looking a function up for a shard.
#[derive(Clone, Copy, Debug)]
pub enum FunctionLookup<'a> {
    Found(StoredFunction<'a>),
    Absent,
    /// A newer routing table will tell.
    Undecided,
}

/// What a shard needs of the routing table.
pub trait FunctionSource {
    /// The function that a shard may run, if its last `SetEviction` has `shard_epoch`. `name` is in lower case.
    fn function_for(&self, name: &[u8], shard_epoch: RoutingEpoch) -> FunctionLookup<'_>;
}

/// All libraries of a cluster.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(try_from = "LibrariesRecord", into = "LibrariesRecord")]
pub struct Libraries {
    /// The routing epoch of the last edit; 0 if there was none. Invariant: at most the table's epoch.
    pub epoch: RoutingEpoch,
    /// `after` and `author` of that edit.
    last_edit: Option<(RoutingEpoch, NodeId)>,
    pub copied: Option<CopiedLibraries>,
    /// Each with the epoch of its load. Invariant: in the order of their names, and within the limits.
    stored: Vec<(RoutingEpoch, Library)>,
    /// The places of each function in `stored` and in its library, by its name in lower case.
    places: BTreeMap<Vec<u8>, (usize, usize)>,
}

/// The fields of `Libraries` that are encoded.
type LibrariesRecord = (
    RoutingEpoch,
    Option<(RoutingEpoch, NodeId)>,
    Option<CopiedLibraries>,
    Vec<(RoutingEpoch, Library)>,
);

impl From<Libraries> for LibrariesRecord {
    fn from(all: Libraries) -> Self {
        (all.epoch, all.last_edit, all.copied, all.stored)
    }
}

impl TryFrom<LibrariesRecord> for Libraries {
    type Error = Error;

    fn try_from((epoch, last_edit, copied, mut stored): LibrariesRecord) -> Result<Self, Error> {
        stored.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
        if let Some(pair) = stored.windows(2).find(|pair| pair[0].1.name == pair[1].1.name) {
            return Err(Error::LibraryExists(pair[0].1.name.clone()));
        }
        let all = Libraries { epoch, last_edit, copied, stored, places: BTreeMap::new() };
        if all.library_count() > LIBRARIES_MAX || all.bytes() > LIBRARIES_BYTES_MAX {
            return Err(Error::Full);
        }
        // The newest come last, so an error has their spelling.
        let mut by_age = Vec::from_iter(all.stored.iter().enumerate());
        by_age.sort_by_key(|(_, (loaded, _))| *loaded);
        let mut places = BTreeMap::new();
        for (place, (_, library)) in by_age {
            for (at, FunctionInfo { name, .. }) in library.functions.iter().enumerate() {
                if places.insert(name.as_bytes().to_ascii_lowercase(), (place, at)).is_some() {
                    return Err(Error::FunctionExists(name.clone()));
                }
            }
        }
        Ok(Libraries { places, ..all })
    }
}

/// Shows no code.
impl fmt::Debug for Libraries {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} libraries of epoch {}", self.library_count(), self.epoch.0)
    }
}

impl Libraries {
    /// Stands for these libraries in a message to a node that has them.
    pub fn placeholder(&self) -> Self {
        Libraries { epoch: self.epoch, ..Libraries::default() }
    }

    /// In the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = &Library> {
        self.stored.iter().map(|(_, library)| library)
    }

    pub fn get(&self, name: &str) -> Option<&Library> {
        let at = self.stored.binary_search_by(|(_, library)| library.name.as_str().cmp(name));
        at.ok().map(|at| &self.stored[at].1)
    }

    /// `name` is in lower case.
    pub fn function(&self, name: &[u8]) -> Option<StoredFunction<'_>> {
        let (place, at) = *self.places.get(name)?;
        let (loaded, library) = &self.stored[place];
        Some(StoredFunction {
            info: &library.functions[at],
            source: &library.source,
            loaded: *loaded,
        })
    }

    pub fn library_count(&self) -> usize {
        self.stored.len()
    }

    pub fn function_count(&self) -> usize {
        self.places.len()
    }

    pub fn bytes(&self) -> usize {
        self.iter().map(Library::bytes).sum()
    }

    /// The edit that makes a change. It leaves out libraries that stay the same, so their calls never wait for it.
    ///
    /// # Errors
    /// The change conflicts with these libraries, or exceeds a limit.
    pub fn plan(&self, change: &LibraryChange, author: NodeId) -> Result<LibraryEdit, Error> {
        let (mut removed, mut added) = (Vec::new(), Vec::new());
        match change {
            LibraryChange::Delete(name) => {
                removed.push(self.get(name).ok_or(Error::NotFound)?.name.clone());
            }
            LibraryChange::Add(libraries, policy) => {
                let mut names = BTreeSet::new();
                for library in libraries {
                    let is_same = self.get(&library.name).map(|old| old.source == library.source);
                    let conflicts = matches!(
                        (policy, is_same),
                        (AddPolicy::Append, Some(_)) | (AddPolicy::AppendOrRepeat, Some(false))
                    );
                    if conflicts || !names.insert(&library.name) {
                        return Err(Error::LibraryExists(library.name.clone()));
                    }
                    added.extend((is_same != Some(true)).then(|| library.clone()));
                }
                if *policy == AddPolicy::Flush {
                    let others = self.iter().filter(|old| !names.contains(&old.name));
                    removed.extend(others.map(|old| old.name.clone()));
                }
            }
        }
        let edit = LibraryEdit { after: self.epoch, author, copied: None, removed, added };
        self.edited(&edit, RoutingEpoch(u64::MAX)).map(|_| edit)
    }

    /// The libraries after an edit at `epoch`.
    pub(crate) fn edited(&self, edit: &LibraryEdit, epoch: RoutingEpoch) -> Result<Self, Error> {
        let gone = BTreeSet::from_iter(edit.added.iter().map(|new| &new.name).chain(&edit.removed));
        let kept = self.stored.iter().filter(|(_, old)| !gone.contains(&old.name)).cloned();
        let stored = kept.chain(edit.added.iter().map(|new| (epoch, new.clone()))).collect();
        Libraries::try_from((epoch, Some((edit.after, edit.author)), edit.copied, stored))
    }

    /// Whether these libraries are the direct result of `edit`.
    pub fn result_from(&self, edit: &LibraryEdit) -> bool {
        self.last_edit == Some((edit.after, edit.author))
            && self.copied == edit.copied
            && edit.removed.iter().all(|name| self.get(name).is_none())
            && edit.added.iter().all(|new| self.get(&new.name) == Some(new))
    }
}
