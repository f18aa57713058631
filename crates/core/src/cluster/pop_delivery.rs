//! The setting `pop-delivery`, which holds for the whole cluster (docs/adr/0023-blocking.md).

use std::fmt;

use serde::{Deserialize, Serialize};

/// What happens to popped elements if the client's node dies. Encoded by postcard: append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PopDelivery {
    /// They stay popped, although the reply may not have left. A table that names no value has this one.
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
