//! The replies of steps that undo a transaction in `TransactionMode::AllOrNothing` (docs/adr/0014-transactions.md).
//!
//! Apply decides by these rules, so they are a format.
//!
//! The leader's overlay cannot run such a batch: its versions are not those of apply, and typed replies carry versions.
//! At level 5, a node sends the batch in the mode of `MULTI`, because a refusal would stop working programs during a
//! rolling upgrade.

use super::{Answer, Refusal, Reply};
use crate::types::{Command, TransactionStep, Version};

/// Why a step has undone its transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UndoCause {
    /// The step was refused. Invariant: the refusal is not transient.
    Refused(Box<Refusal>),
    /// The step's condition did not hold, or its lock is not the caller's.
    Condition {
        /// Version the key has after the earlier steps, `None` if it is absent.
        current: Option<Version>,
    },
}

impl UndoCause {
    /// `None` if the step has not failed.
    pub fn of(step: &TransactionStep, reply: &Reply) -> Option<UndoCause> {
        let current = match reply {
            Reply::Refused(refusal) => return Some(UndoCause::Refused(Box::new(refusal.clone()))),
            Reply::Read(answer) if **answer == Answer::WrongKind => {
                return Some(UndoCause::Refused(Box::new(Refusal::WrongKind)));
            }
            // Such a condition only chooses between two deadlines, as when a counter gets its first one.
            _ if matches!(step.write(), Some(Command::Expire(_) | Command::GetExpire(_))) => {
                return None;
            }
            Reply::ConditionFailed { current } | Reply::NotHeld { current } => *current,
            Reply::NotSwapped { current } => current.as_ref().map(|found| found.version),
            Reply::LockHeld { token, .. } => Some(*token),
            _ => return None,
        };
        Some(UndoCause::Condition { current })
    }
}

impl Reply {
    /// The reply of a transaction if one of these first steps has failed. A transient refusal stays a plain one, so that
    /// it is not remembered and a retry runs again.
    pub fn undone(steps: &[TransactionStep], replies: &[Reply]) -> Option<Reply> {
        (0..).zip(steps.iter().zip(replies)).find_map(|(at, (step, reply))| {
            Some(match UndoCause::of(step, reply)? {
                UndoCause::Refused(refusal) if refusal.is_transient() => Reply::Refused(*refusal),
                cause => Reply::Undone { step: at, cause },
            })
        })
    }
}
