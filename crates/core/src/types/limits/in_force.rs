//! The limits in force: a node's settings, lowered to those of the cluster. Errors name the setting that decides.

use crate::text::units::time;
use crate::types::LimitSetting::{
    self, ReadsReplySize, ScriptMemory, ScriptWrites, TransactionOperations, TransactionSize,
};
use crate::types::commands::fields::Limits;
use crate::types::limits::{READS_REPLY_BYTES_MAX, SCRIPT_WRITES_MAX};
use crate::types::{NamedLimit, RequestLimits};

/// The defaults under `RequestLimits::SMALL`.
const SMALL_SCRIPT_WRITES: usize = 8 * 1024;
const SMALL_SCRIPT_MEMORY_BYTES: usize = 64 << 20;
/// The ceiling of a script's memory, and of the replies of reads.
const FOLLOWING_BYTES_MAX: usize = 1 << 30;

/// Room in a reply beside the longest string.
const REPLY_FRAMING_BYTES: usize = 1 << 20;

/// The settings that were given, among those whose default follows `request_max`. Any other value than the default counts
/// as given too.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GivenLimits(u32);

impl GivenLimits {
    pub fn of(is_given: impl Fn(LimitSetting) -> bool) -> Self {
        let following =
            [TransactionOperations, TransactionSize, ReadsReplySize, ScriptMemory, ScriptWrites];
        let given = following.into_iter().filter(|setting| is_given(*setting));
        GivenLimits(given.map(|setting| 1_u32 << setting as u32).sum())
    }

    fn contains(self, setting: LimitSetting) -> bool {
        self.0 & (1 << setting as u32) != 0
    }
}

impl Limits {
    /// The defaults that levels 1 and 2 were released with.
    pub fn small() -> Self {
        Limits { script_time_max: time::secs(1), ..Limits::default().within(RequestLimits::SMALL) }
    }

    /// These settings under the limits of the cluster. A setting that was not given follows `request_max`.
    ///
    /// `RequestLimits::SMALL` gives the limits of the fast path.
    pub fn within(&self, cluster: RequestLimits) -> Self {
        let (default, is_small) = (Limits::default(), cluster == RequestLimits::SMALL);
        let request_max = self.request_max.min(cluster.request_bytes);
        let steps = RequestLimits::new(0, request_max).steps.min(cluster.steps);
        let or_following =
            |setting: LimitSetting, value: fn(&Limits) -> usize, following: usize| {
                let is_given = self.given.contains(setting) || value(self) != value(&default);
                if is_given { value(self) } else { following }
            };
        let grown = |base: usize, factor: usize| match is_small {
            true => base,
            false => (base + factor * request_max).min(FOLLOWING_BYTES_MAX),
        };
        let writes = if is_small { SMALL_SCRIPT_WRITES } else { steps };
        let string_max = self.string_setting_max().min(cluster.value_bytes);
        Limits {
            value_max: string_max.min(request_max),
            grown_value_max: if string_max > request_max { string_max } else { 0 },
            request_max,
            transaction_operations_max: or_following(
                TransactionOperations,
                |of| of.transaction_operations_max,
                steps,
            )
            .min(steps),
            transaction_size_max: or_following(
                TransactionSize,
                |of| of.transaction_size_max,
                request_max,
            )
            .min(request_max),
            reads_reply_size_max: or_following(
                ReadsReplySize,
                |of| of.reads_reply_size_max,
                grown(READS_REPLY_BYTES_MAX, 2).max(string_max + REPLY_FRAMING_BYTES),
            ),
            script_memory_max: or_following(
                ScriptMemory,
                |of| of.script_memory_max,
                grown(SMALL_SCRIPT_MEMORY_BYTES, 3),
            ),
            script_writes_max: or_following(ScriptWrites, |of| of.script_writes_max, writes)
                .min(steps.max(SCRIPT_WRITES_MAX)),
            keys_max: steps,
            is_value_lowered: !is_small && cluster.value_bytes < self.value_max,
            is_request_lowered: !is_small && cluster.request_bytes < self.request_max,
            ..*self
        }
    }

    /// The longest string that these settings allow. An operator who lowers `request_max` limits strings too.
    pub fn string_setting_max(&self) -> usize {
        match self.request_max < RequestLimits::DEFAULT.request_bytes {
            true => self.string_max().min(self.request_max),
            false => self.string_max(),
        }
    }

    /// The longest string that edits such as `SETBIT` can build.
    #[inline]
    pub fn string_max(&self) -> usize {
        self.value_max.max(self.grown_value_max)
    }

    /// What an error says about `string_max`.
    #[cold]
    pub fn string_setting(&self) -> NamedLimit {
        match self.grown_value_max > self.value_max {
            true => NamedLimit { setting: LimitSetting::Value, is_lowered: self.is_value_lowered },
            false => self.value_setting(),
        }
    }

    /// Arguments of a Redis command: a key and a value for each step, the name and some options.
    pub fn arguments_max(&self) -> usize {
        (2 * self.keys_max + 16).max(64 * 1024)
    }

    /// What an error says about `value_max`.
    #[cold]
    pub fn value_setting(&self) -> NamedLimit {
        match self.value_max == self.request_max {
            true => self.request_setting(),
            false => NamedLimit { setting: LimitSetting::Value, is_lowered: self.is_value_lowered },
        }
    }

    /// What an error says about `request_max` and `keys_max`.
    #[cold]
    pub fn request_setting(&self) -> NamedLimit {
        NamedLimit { setting: LimitSetting::Request, is_lowered: self.is_request_lowered }
    }

    /// What an error says about `transaction_size_max`.
    #[cold]
    pub fn transaction_size_setting(&self) -> NamedLimit {
        match self.transaction_size_max < self.request_max {
            true => TransactionSize.into(),
            false => self.request_setting(),
        }
    }

    /// What an error says about `transaction_operations_max`.
    #[cold]
    pub fn operations_setting(&self) -> NamedLimit {
        match self.transaction_operations_max < self.keys_max {
            true => TransactionOperations.into(),
            false => self.request_setting(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(of: Limits) -> [usize; 6] {
        let (steps, writes) = (of.transaction_operations_max, of.script_writes_max);
        [of.value_max, of.transaction_size_max, of.script_memory_max, of.keys_max, steps, writes]
            .map(|n| n >> 10)
    }

    #[test]
    fn no_setting_exceeds_the_limits_of_the_fast_path() {
        assert_eq!(sizes(Limits::small()), [1024, 1536, 64 << 10, 1, 1, 8]);
        let n = 4 << 20;
        let raised = Limits {
            transaction_operations_max: n,
            transaction_size_max: n,
            script_writes_max: n,
            ..Limits::default()
        };
        assert_eq!(sizes(raised.within(RequestLimits::SMALL)), [1024, 1536, 64 << 10, 1, 1, 32]);
    }

    #[test]
    fn defaults_follow_the_request_limit_and_explicit_sizes_stay() {
        let in_force = Limits::default().within(RequestLimits::CEILING);
        let expected = Limits {
            value_max: 128 << 20,
            grown_value_max: 512 << 20,
            reads_reply_size_max: 513 << 20,
            ..Limits::default()
        };
        assert_eq!(in_force, expected);
        let short = Limits { request_max: 4 << 20, ..Limits::default() };
        assert_eq!(short.within(RequestLimits::CEILING).string_max(), 4 << 20);
        let raised = Limits { request_max: 256 << 20, ..Limits::default() };
        assert_eq!(
            sizes(raised.within(RequestLimits::CEILING)),
            [256 << 10, 256 << 10, 832 << 10, 2048, 2048, 2048]
        );
        let explicit = Limits { value_max: 2048, transaction_size_max: 4096, ..raised };
        let lowered = explicit.within(RequestLimits::new(4 << 20, 8 << 20));
        assert_eq!(sizes(lowered), [2, 4, 88 << 10, 64, 64, 64]);
        assert_eq!(lowered.value_setting().to_string(), "limits.value_max");
        assert_eq!(lowered.transaction_size_setting().to_string(), "limits.transaction_size_max");
        assert_eq!(
            lowered.operations_setting().to_string(),
            "limits.request_max, lowered to fit the smallest node"
        );
    }
}
