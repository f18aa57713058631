//! The kinds of operations.

macro_rules! kinds {
    ($($kind:ident = $name:literal,)+) => {
        /// The kind of an operation, as metrics and spans name it.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        pub enum OperationKind { $(#[doc = concat!("`", $name, "`.")] $kind),+ }

        impl OperationKind {
            /// All kinds, in the order of `as usize`.
            pub const ALL: &[OperationKind] = &[$(OperationKind::$kind),+];

            pub fn name(self) -> &'static str {
                match self {
                    $(OperationKind::$kind => $name,)+
                }
            }
        }
    };
}

kinds! {
    Get = "get",
    Set = "set",
    Delete = "delete",
    Inspect = "inspect",
    GetRange = "get_range",
    GetSet = "get_set",
    GetDelete = "get_delete",
    Expire = "expire",
    GetExpire = "get_expire",
    Increment = "increment",
    IncrementFloat = "increment_float",
    Append = "append",
    SetRange = "set_range",
    Multi = "multi",
    Transaction = "transaction",
    Scan = "scan",
    Size = "size",
    Flush = "flush",
    Copy = "copy",
    Rename = "rename",
    Lock = "lock",
    Renew = "renew",
    Unlock = "unlock",
    GetOrFill = "get_or_fill",
    Fill = "fill",
    ReleaseFill = "release_fill",
    Tick = "tick",
    SetLimit = "set_limit",
    Migrate = "migrate",
    RaiseVersions = "raise_versions",
    SetLevel = "set_level",
    Call = "call",
    Script = "script",
    ScriptResult = "script_result",
    KillScript = "kill_script",
    SetEviction = "set_eviction",
    RestorePiece = "restore_piece",
    Acknowledge = "acknowledge",
    RecordFeed = "record_feed",
    SetRole = "set_role",
    Replicate = "replicate",
    PutBack = "put_back",
    CrossShard = "cross_shard",
    PutValue = "put_value",
    LastChange = "last_change",
    SwapDatabases = "swap_databases",
    TransferValue = "transfer_value",
    IdleTime = "idle_time",
    MarkUsed = "mark_used",
    ListLocks = "list_locks",
    ConfirmPops = "confirm_pops",
    InheritIds = "inherit_ids",
}

impl OperationKind {
    /// Metrics count `STRLEN` as `inspect` at every level.
    #[allow(non_upper_case_globals, reason = "`commands!` names a kind by its variant")]
    pub(super) const Length: Self = Self::Inspect;

    /// Whether a shard below `Level::FLOOR` takes the operation: migrations, quotas and the raise need it.
    pub fn runs_below_floor(self) -> bool {
        use OperationKind::{Migrate, SetEviction, SetLevel, SetLimit, SetRole, Size, Tick};
        matches!(self, Tick | SetLimit | SetEviction | SetLevel | SetRole | Migrate | Size)
    }

    /// Whether it is a step of a migration, a batch or a recovery.
    #[inline]
    pub fn is_step(self) -> bool {
        matches!(self, Self::Migrate | Self::CrossShard | Self::InheritIds)
    }

    /// Whether a client can request the operation; only nodes propose the others.
    pub fn is_client_operation(self) -> bool {
        use OperationKind::{
            Acknowledge, ConfirmPops, CrossShard, InheritIds, LastChange, ListLocks, MarkUsed,
            Migrate, PutBack, PutValue, RaiseVersions, RecordFeed, Replicate, ScriptResult,
            SetEviction, SetLevel, SetLimit, SetRole, SwapDatabases, Tick, TransferValue,
        };
        !matches!(
            self,
            Tick | SetLimit
                | Migrate
                | RaiseVersions
                | SetLevel
                | SetEviction
                | ScriptResult
                | Acknowledge
                | PutBack
                | ConfirmPops
                | InheritIds
                | LastChange
                | ListLocks
                | MarkUsed
                | PutValue
                | SwapDatabases
                | TransferValue
                | CrossShard
                | RecordFeed
                | SetRole
                | Replicate
        )
    }
}
