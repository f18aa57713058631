//! The request that acknowledges alarms, shared by gRPC and HTTP.

use raftcache_core::cluster::machine::alarms::AckAlarms;
use raftcache_core::types::Error;
use raftcache_core::types::limits::ALARMS_MAX;
use raftcache_core::types::validate::invalid;
use serde::{Deserialize, Serialize};

/// The body of `POST /admin/alarms/ack`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ack {
    #[serde(default)]
    pub ids: Vec<u64>,
    /// Every alarm that is active when it is applied.
    #[serde(default)]
    pub all: bool,
}

impl Ack {
    /// Validates the request.
    ///
    /// # Errors
    /// If it names no alarm, or some and all, or more than there can be.
    pub fn checked(self) -> Result<AckAlarms, Error> {
        match (self.ids.len(), self.all) {
            (0, true) => Ok(AckAlarms::All),
            (0, false) => Err(invalid("ids", "is empty: name alarms, or all of them")),
            (_, true) => Err(invalid("ids", "must be empty where all are meant")),
            (ids, false) if ids > ALARMS_MAX => {
                Err(invalid("ids", format!("has {ids} alarms, at most {ALARMS_MAX} are allowed")))
            }
            (_, false) => Ok(AckAlarms::Ids(self.ids)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_or_all_but_not_both_and_not_more_than_there_can_be() {
        let ack = |ids: Vec<u64>, all| Ack { ids, all }.checked();
        assert_eq!(ack(Vec::new(), true), Ok(AckAlarms::All));
        assert_eq!(ack(vec![3], false), Ok(AckAlarms::Ids(vec![3])));
        let most: Vec<u64> = (0..ALARMS_MAX as u64).collect();
        assert_eq!(ack(most.clone(), false), Ok(AckAlarms::Ids(most.clone())));
        assert!(ack(Vec::new(), false).is_err());
        assert!(ack(vec![3], true).is_err());
        assert!(ack([most, vec![9]].concat(), false).is_err());
    }
}
