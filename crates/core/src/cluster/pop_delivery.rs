//! The setting `pop-delivery`, which holds for the whole cluster (docs/adr/0068-unconfirmed-pops.md).

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// What happens to popped elements if the client's node dies. Encoded by postcard: append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PopDelivery {
    /// They stay popped, although the reply may not have left.
    #[default]
    AtMostOnce,
    /// They return, unless the node has confirmed that the reply left.
    AtLeastOnce,
}

impl fmt::Display for PopDelivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PopDelivery::AtMostOnce => "at-most-once",
            PopDelivery::AtLeastOnce => "at-least-once",
        })
    }
}

impl FromStr for PopDelivery {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [PopDelivery::AtMostOnce, PopDelivery::AtLeastOnce]
            .into_iter()
            .find(|delivery| delivery.to_string().eq_ignore_ascii_case(text))
            .ok_or("argument(s) must be one of the following: at-most-once, at-least-once")
    }
}
