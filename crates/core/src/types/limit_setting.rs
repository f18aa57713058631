//! The settings that limit the size of a request, and the one that an error reports.
//!
//! Between nodes, in remembered replies and in Lua, some errors are only text. Such a text carries its setting in
//! parentheses.

use super::commands::fields::Limits;
use super::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX, logical_bytes};
use super::{Error, Reason, RequestLimits};

/// A script can return an error of any length.
const SEARCHED_CHARS_MAX: usize = 512;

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

/// Texts that name several settings, or that Redis or level 2 has fixed.
const PHRASES: [(&str, LimitSetting); 6] = [
    ("(proto-max-bulk-len)", LimitSetting::Value),
    ("value: the cache entry takes", LimitSetting::Maxmemory),
    ("the replies of the transaction take", LimitSetting::ReadsReplySize),
    ("reply: takes more than", LimitSetting::Request),
    ("reply: the node has memory for", LimitSetting::ProcessMemory),
    ("work: the command touches", LimitSetting::Request),
];

impl LimitSetting {
    /// The setting that an error text carries.
    #[cold]
    pub fn named_in(text: &str) -> Option<Self> {
        let text =
            text.char_indices().nth(SEARCHED_CHARS_MAX).map_or(text, |(end, _)| &text[..end]);
        if let Some((_, setting)) = PHRASES.into_iter().find(|(phrase, _)| text.contains(phrase)) {
            return Some(setting);
        }
        let named = |rest: &str| Self::ALL.iter().copied().find(|one| rest.starts_with(one.name()));
        // The other errors that name the process's memory are transient.
        text.split('(').skip(1).find_map(named).filter(|setting| *setting != Self::ProcessMemory)
    }
}

impl Error {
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
                let is_value = is_bound(limits.value_max) || is_bound(VALUE_BYTES_MAX);
                Some(if is_value { LimitSetting::Value } else { LimitSetting::Maxmemory })
            }
            Reason::ReplyTooLarge { bytes_max, .. } => [
                (limits.reads_reply_size_max, LimitSetting::ReadsReplySize),
                (RequestLimits::new(0, limits.request_max).reply_bytes, LimitSetting::Request),
            ]
            .into_iter()
            .find_map(|(bound, setting)| (bound as u64 == *bytes_max).then_some(setting)),
            Reason::InvalidArgument { problem: text, .. }
            | Reason::ScriptStopped { detail: text } => LimitSetting::named_in(text),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Refusal;
    use crate::types::commands::StopCause;

    #[test]
    fn every_size_refusal_of_a_shard_reports_its_setting() {
        let of = |refusal: Refusal| {
            let error = Error::from(refusal);
            assert!(LimitSetting::named_in(&error.to_string()).is_some(), "{error}");
            error.exceeded_limit(&Limits::default())
        };
        let is_limit = |cause: &StopCause| !matches!(cause, StopCause::Killed | StopCause::Fault);
        for cause in StopCause::ALL.into_iter().filter(is_limit) {
            assert!(of(Refusal::ScriptStopped { cause, limit: 1 }).is_some(), "{cause:?}");
        }
        let bytes = u64::MAX;
        let entry = |bytes_max| of(Refusal::TooLarge { bytes, bytes_max });
        assert_eq!(entry(logical_bytes(64 << 20)), Some(LimitSetting::Value));
        assert_eq!(entry(80 << 20), Some(LimitSetting::Maxmemory));
        let reply = |bytes_max| of(Refusal::ReplyTooLarge { bytes, bytes_max });
        assert_eq!(reply(128 << 20), Some(LimitSetting::Request));
        assert_eq!(reply(320 << 20), Some(LimitSetting::ReadsReplySize));
        assert_eq!(reply(4 << 20), None);
        assert_eq!(of(Refusal::TooMuchWork { bytes, bytes_max: 1 }), Some(LimitSetting::Request));
    }
}
