//! The setting `notify-keyspace-events`, which holds for the whole cluster.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// One bit each, in this order. The routing table stores the bits: append only.
const LETTERS: &[u8] = b"g$lshzxetdnKE";
/// The classes that `A` stands for: `g` to `d`.
const ALL: u16 = (1 << 10) - 1;
/// `K` and `E`.
const CHANNELS: u16 = 0b11 << 11;

/// The classes of events that are published, and the kinds of their channels.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct KeyspaceEvents(u16);

fn bit_of(letter: u8) -> Option<u16> {
    LETTERS.iter().position(|known| *known == letter).map(|at| 1 << at)
}

impl KeyspaceEvents {
    pub fn has(self, letter: u8) -> bool {
        bit_of(letter).is_some_and(|bit| self.0 & bit != 0)
    }

    /// Notifications need a class and a kind of channel.
    pub fn is_on(self) -> bool {
        self.0 & CHANNELS != 0 && self.0 & !CHANNELS != 0
    }
}

impl FromStr for KeyspaceEvents {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bits = text.bytes().try_fold(0, |bits, letter| match letter {
            b'A' => Ok(bits | ALL),
            b'm' => Err("the class 'm' is not supported: a key miss changes no key"),
            _ => bit_of(letter)
                .map(|bit| bits | bit)
                .ok_or("Invalid event class character. Use 'Ag$lshzxeKEtdn'."),
        });
        bits.map(KeyspaceEvents)
    }
}

impl fmt::Display for KeyspaceEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rest = *self;
        if self.0 & ALL == ALL {
            f.write_str("A")?;
            rest.0 &= !ALL;
        }
        let mut letters = LETTERS.iter().filter(|letter| rest.has(**letter));
        letters.try_for_each(|letter| write!(f, "{}", char::from(*letter)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::table::RoutingTable;
    use crate::cluster::table_record::{decode, encode};
    use crate::types::Level;

    #[test]
    fn every_setting_is_read_back_from_its_text() {
        for events in (0..1 << LETTERS.len()).map(KeyspaceEvents) {
            assert_eq!(events.to_string().parse(), Ok(events));
        }
        for (text, shown, is_on) in
            [("KEA", "AKE", true), ("Exx", "xE", true), ("EK", "KE", false), ("A", "A", false)]
        {
            let events: KeyspaceEvents = text.parse().unwrap();
            assert_eq!((&*events.to_string(), events.is_on()), (shown, is_on));
        }
        assert!(["Km", "k", "é"].iter().all(|text| text.parse::<KeyspaceEvents>().is_err()));
    }

    #[test]
    fn the_table_carries_the_setting_with_and_without_others() {
        let keyspace_events = "Ex".parse().unwrap();
        let mut table = RoutingTable { level: Level::TWO, keyspace_events, ..Default::default() };
        for percent in [0, 5] {
            table.hot_keys.threshold_percent = percent;
            let read =
                decode::<RoutingTable>(&encode(&table, Some(&table)), "table", |it| Some(it));
            assert_eq!(read.unwrap(), table);
        }
    }
}
