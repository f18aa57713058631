//! Turns a key of the source into the form that a shard stores. The command builds each collection, and the shard
//! receives it in pages, so no value stalls a shard.

use anyhow::ensure;
use bytes::Bytes;
use raftcache_client::pb;
use raftcache_core::collection::{
    Collection, CollectionRef, Form, Large, PagedString, STRING_CHUNK_BYTES,
};
use raftcache_core::rdb::{self, EncodedValue, LoadedValue, RdbClock, RdbType, ValueSize};
use raftcache_core::shard::machine::{ExportedEntry, ExportedForm};
use raftcache_core::shard::pieces::{CollectionPiece, PieceSource};
use raftcache_core::types::commands::SourcePolicy;
use raftcache_core::types::database::DATABASES;
use raftcache_core::types::limits::{FLAT_VALUE_BYTES_MAX, KEY_BYTES_MAX, TTL_MS_MAX};
use raftcache_core::types::{Database, RequestLimits, Value, ValueKind};

/// A shard orders the elements anew, by its own seed.
pub(super) const ANY_SEED: u64 = 0;
/// `ValueSize` overstates the size of a collection by less than this factor.
const ESTIMATE_FACTOR_MAX: u64 = 4;

/// Its times are milliseconds since the Unix epoch, by the source's clock.
#[derive(Debug)]
pub(crate) struct ImportedKey {
    pub database: u32,
    pub key: Bytes,
    pub value: ImportedValue,
    pub expire_at_ms: Option<u64>,
}

#[derive(Debug)]
pub(crate) enum ImportedValue {
    /// A value encoded as in an RDB file, without type byte and footer.
    Encoded(RdbType, Bytes),
    String(Bytes),
    /// Its log time is the wall time. With the reason if it lacks a part of the source's value.
    Collection(Collection, Option<String>),
}

impl ImportedKey {
    pub(super) fn bytes(&self) -> usize {
        use ImportedValue::{Collection, Encoded, String};
        let value_bytes = match &self.value {
            Encoded(_, bytes) | String(bytes) => bytes.len(),
            Collection(value, _) => value.view().logical_bytes() as usize,
        };
        self.key.len() + value_bytes
    }
}

/// A key that is ready for `ImportKeys`.
#[derive(Debug, Default)]
pub(super) struct PreparedKey {
    pub entry: pb::ImportKeyEntry,
    /// For a value of several pieces. `entry` has the next one.
    pub pieces: Option<Box<PieceSource>>,
    /// The whole value of those pieces.
    tree: Option<Large>,
    /// Why the value is not whole.
    pub loss: Option<String>,
}

impl PreparedKey {
    fn of_tree(tree: Large) -> anyhow::Result<Self> {
        let mut pieces = PieceSource::new(tree.clone());
        let first = Self::of_value(pieces.piece(0)?, true);
        Ok(match pieces.is_done() {
            true => first,
            false => PreparedKey { pieces: Some(Box::new(pieces)), tree: Some(tree), ..first },
        })
    }

    /// The key with its whole value, to compare it.
    pub fn exported(&self) -> ExportedEntry {
        let pb::ImportKeyEntry { database, key, value, expire_at_ms, piece, .. } = &self.entry;
        let (data, form) = match &self.tree {
            Some(tree) => (Bytes::new(), ExportedForm::Tree(tree.clone())),
            None if *piece => (value.clone(), ExportedForm::Piece),
            None => (value.clone(), ExportedForm::String),
        };
        let database = Database::new(*database).expect("prepare has checked it");
        ExportedEntry {
            key: database.stored_key(key.clone()),
            value: Value { data, kind: ValueKind::Bytes },
            form,
            expire_at_ms: (*expire_at_ms != 0).then_some(*expire_at_ms),
            stale_at_ms: None,
            cost_ms: 0,
            is_kept: false,
        }
    }

    fn of_value(value: Bytes, piece: bool) -> Self {
        let entry = pb::ImportKeyEntry { value, piece, ..Default::default() };
        PreparedKey { entry, ..PreparedKey::default() }
    }
}

/// The limits of the cluster, and the source's clock and policy.
#[derive(Clone, Copy, Debug)]
pub(super) struct ImportRules {
    pub value_bytes_max: usize,
    pub collection_bytes_max: u64,
    /// Added to the source's times.
    pub shift_ms: i64,
    pub source_policy: SourcePolicy,
}

impl ImportRules {
    /// `None` if the key has expired at the cluster's time `now_ms`.
    ///
    /// # Errors
    /// If the cluster cannot hold the key.
    pub fn prepare(
        &self,
        imported: ImportedKey,
        now_ms: u64,
    ) -> anyhow::Result<Option<PreparedKey>> {
        let ImportedKey { database, key, value, expire_at_ms } = imported;
        let expire_at_ms =
            expire_at_ms.map(|ms| ms.saturating_add_signed(self.shift_ms).min(TTL_MS_MAX));
        if expire_at_ms.is_some_and(|ms| ms <= now_ms) {
            return Ok(None);
        }
        ensure!(Database::new(database).is_some(), "the last database is {}", DATABASES - 1);
        ensure!(
            key.len() <= KEY_BYTES_MAX,
            "the key has {} bytes, at most {KEY_BYTES_MAX}",
            key.len()
        );
        let source_ms = now_ms.saturating_sub_signed(self.shift_ms);
        let mut prepared = match value {
            ImportedValue::Encoded(layout, bytes) => self.decode(layout, &bytes, source_ms)?,
            ImportedValue::String(string) => Some(self.string(string)?),
            ImportedValue::Collection(value, loss) => self.collection(value, loss)?,
        };
        if let Some(PreparedKey { entry, .. }) = &mut prepared {
            (entry.database, entry.key, entry.expire_at_ms) =
                (database, key, expire_at_ms.unwrap_or(0));
        }
        Ok(prepared)
    }

    fn decode(
        &self,
        layout: RdbType,
        bytes: &[u8],
        wall_ms: u64,
    ) -> anyhow::Result<Option<PreparedKey>> {
        let bytes_max = self.collection_bytes_max;
        let value_bytes_max = RequestLimits::CEILING.value_bytes.max(bytes_max as usize);
        let (encoded, mut size) =
            (EncodedValue { layout, bytes, value_bytes_max }, ValueSize::default());
        if layout.collection_type().is_some() {
            ensure!(encoded.measure(&mut size)?.is_empty(), rdb::Error::Damaged);
            let estimate = match layout {
                RdbType::Json => size.bytes as u64,
                _ => size.logical_bytes(layout),
            };
            check_size(estimate / ESTIMATE_FACTOR_MAX, bytes_max)?;
        }
        match encoded.load(ANY_SEED, RdbClock { log_time_ms: wall_ms, wall_ms })? {
            LoadedValue::String(string) => self.string(string.into_owned().into()).map(Some),
            LoadedValue::Collection(value) => self.collection(value, None),
        }
    }

    fn string(&self, string: Bytes) -> anyhow::Result<PreparedKey> {
        self.check_length("the value", string.len())?;
        if string.len() <= FLAT_VALUE_BYTES_MAX {
            return Ok(PreparedKey::of_value(string, false));
        }
        PreparedKey::of_tree(
            PagedString::new(&string, STRING_CHUNK_BYTES, ANY_SEED).into_tree(ValueKind::Bytes),
        )
    }

    fn collection(
        &self,
        value: Collection,
        loss: Option<String>,
    ) -> anyhow::Result<Option<PreparedKey>> {
        if !value.view().is_storable() {
            return Ok(None);
        }
        if value.view().logical_bytes() > self.value_bytes_max as u64 {
            self.check_length("an element", longest_element(value.view()))?;
        }
        let prepared = match value.into_form() {
            Form::Small(packed) => {
                PreparedKey::of_value(CollectionPiece::Small(packed.into()).encode(), true)
            }
            Form::Large(tree) => {
                PreparedKey::of_tree(tree.with_clock(|clock| clock.delayed(self.shift_ms)))?
            }
        };
        Ok(Some(PreparedKey { loss, ..prepared }))
    }

    fn check_length(&self, what: &str, bytes: usize) -> anyhow::Result<()> {
        let bytes_max = self.value_bytes_max;
        ensure!(
            bytes <= bytes_max,
            "{what} has {bytes} bytes, at most {bytes_max} (limits.value_max)"
        );
        Ok(())
    }
}

/// Bounds the command's memory (INV-8).
pub(super) fn check_size(bytes: u64, bytes_max: u64) -> anyhow::Result<()> {
    ensure!(
        bytes <= bytes_max,
        "the value has more than {bytes_max} bytes, the limit of a shard for one key"
    );
    Ok(())
}

fn longest_element(value: CollectionRef<'_>) -> usize {
    let fields = value.hash().unwrap_or_default().iter().flat_map(|(field, text)| [field, text]);
    let texts = fields
        .chain(value.list().unwrap_or_default().iter())
        .chain(value.set().unwrap_or_default().iter())
        .chain(value.sorted_set().unwrap_or_default().iter().map(|(member, _)| member))
        .chain(value.stream().unwrap_or_default().iter().flat_map(|(_, texts)| texts));
    texts.map(<[u8]>::len).max().unwrap_or(0)
}
