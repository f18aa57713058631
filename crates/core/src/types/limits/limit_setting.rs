//! The settings that limit the size of a request, and the one that an error reports.
//!
//! The code that refuses a request puts the setting beside its error, with `validate::over_limit` or
//! `RespValue::over_limit`. The name in the error's text is only for people.

use std::fmt;

use super::{FLAT_VALUE_BYTES_MAX, KEY_BYTES_MAX, logical_bytes};
use crate::types::commands::StopCause;
use crate::types::commands::fields::Limits;
use crate::types::{Error, Reason, RequestLimits};

macro_rules! limit_settings {
    ($($variant:ident = $name:literal,)*) => {
        /// A setting that limits the size of a request.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum LimitSetting {
            $($variant,)*
        }

        impl LimitSetting {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Its key in the configuration.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

limit_settings! {
    Key = "limits.key_max",
    Value = "limits.value_max",
    Request = "limits.request_max",
    TransactionOperations = "limits.transaction_operations_max",
    TransactionSize = "limits.transaction_size_max",
    ReadsReplySize = "limits.reads_reply_size_max",
    ScriptTime = "limits.script_time_max",
    ScriptMemory = "limits.script_memory_max",
    ScriptSize = "limits.script_size_max",
    ScriptWrites = "limits.script_writes_max",
    Maxmemory = "cluster.maxmemory",
    Message = "clients.message_max",
    RespArguments = "resp.command.arguments_max",
    RespBulk = "resp.command.bulk_max",
    RespRequest = "resp.command.request_max",
    RespKeys = "resp.keys_size_max",
    ProcessMemory = "memory.process_max",
}

/// A setting as an error names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NamedLimit {
    pub setting: LimitSetting,
    /// The limit in force is below the setting, to fit the smallest node.
    pub is_lowered: bool,
}

impl From<LimitSetting> for NamedLimit {
    fn from(setting: LimitSetting) -> Self {
        NamedLimit { setting, is_lowered: false }
    }
}

impl From<NamedLimit> for LimitSetting {
    fn from(limit: NamedLimit) -> Self {
        limit.setting
    }
}

impl fmt::Display for NamedLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let why = if self.is_lowered { ", lowered to fit the smallest node" } else { "" };
        write!(f, "{}{why}", self.setting.name())
    }
}

impl StopCause {
    /// The setting at which the script was stopped.
    pub fn setting(self) -> Option<LimitSetting> {
        match self {
            StopCause::Time => Some(LimitSetting::ScriptTime),
            StopCause::Memory => Some(LimitSetting::ScriptMemory),
            StopCause::Writes => Some(LimitSetting::ScriptWrites),
            StopCause::WriteBytes | StopCause::Work | StopCause::ReplySize => {
                Some(LimitSetting::Request)
            }
            StopCause::ValueSize => Some(LimitSetting::Value),
            StopCause::Killed | StopCause::Fault => None,
        }
    }
}

impl Error {
    /// The setting that the request exceeded, for a caller that does not know the limits in force. A reason that several
    /// settings can cause gives the most common one.
    pub fn likely_limit(&self) -> Option<LimitSetting> {
        match &self.reason {
            Reason::TooLarge { .. } => Some(LimitSetting::Maxmemory),
            Reason::ReplyTooLarge { .. } => Some(LimitSetting::ReadsReplySize),
            Reason::ScriptStopped { cause, .. } => cause.setting(),
            _ => self.exceeded,
        }
    }

    /// The setting that the request exceeded, under the limits in force. `clients.grpc_reply_max` is left out: gRPC clients
    /// ask for the rest as a matter of course.
    #[cold]
    pub fn exceeded_limit(&self, limits: &Limits) -> Option<LimitSetting> {
        match &self.reason {
            Reason::TooLarge { bytes_max, .. } => {
                // The bound includes the key, and a shard's value limit is never below that of level 2.
                let is_bound = |value_max: usize| {
                    (value_max as u64..=logical_bytes(KEY_BYTES_MAX + value_max))
                        .contains(bytes_max)
                };
                let is_value = is_bound(limits.string_max()) || is_bound(FLAT_VALUE_BYTES_MAX);
                Some(if is_value { LimitSetting::Value } else { LimitSetting::Maxmemory })
            }
            Reason::ReplyTooLarge { bytes_max, .. } => [
                (limits.reads_reply_size_max, LimitSetting::ReadsReplySize),
                (RequestLimits::new(0, limits.request_max).reply_bytes, LimitSetting::Request),
            ]
            .into_iter()
            .find_map(|(bound, setting)| (bound as u64 == *bytes_max).then_some(setting)),
            _ => self.likely_limit(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Refusal;

    #[test]
    fn every_size_refusal_of_a_shard_reports_its_setting() {
        let of = |refusal: Refusal| {
            let error = Error::from(refusal);
            assert!(error.likely_limit().is_some(), "{error}");
            error.exceeded_limit(&Limits::default())
        };
        let is_limit = |cause: &StopCause| !matches!(cause, StopCause::Killed | StopCause::Fault);
        for cause in StopCause::ALL.into_iter().filter(is_limit) {
            let setting = of(Refusal::ScriptStopped { cause, limit: 1 }).unwrap();
            assert!(cause.describe(1).contains(setting.name()), "{cause:?}");
        }
        let bytes = u64::MAX;
        let entry = |bytes_max| of(Refusal::TooLarge { bytes, bytes_max });
        assert_eq!(entry(logical_bytes(512 << 20)), Some(LimitSetting::Value));
        assert_eq!(entry(80 << 20), Some(LimitSetting::Maxmemory));
        let reply = |bytes_max| of(Refusal::ReplyTooLarge { bytes, bytes_max });
        assert_eq!(reply(128 << 20), Some(LimitSetting::Request));
        assert_eq!(reply(320 << 20), Some(LimitSetting::ReadsReplySize));
        assert_eq!(reply(4 << 20), None);
        assert_eq!(of(Refusal::TooMuchWork { bytes, bytes_max: 1 }), Some(LimitSetting::Request));
    }
}
