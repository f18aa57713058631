//! Splits strings, lists, sets, sorted sets and hashes into parts.

use super::error::{Error, intact};
use super::packed_list::{OpenPacked, PackedList, intset, listpack, ziplist};
use super::parts::{PartReader, ValuePart};
use super::value_type::RdbType;
use crate::types::double::parse_double;

/// The kinds of node in a list of listpacks.
const NODE_ONE_ELEMENT: u64 = 1;
const NODE_LISTPACK: u64 = 2;

impl PartReader<'_, '_> {
    pub fn value(&mut self, layout: RdbType) -> Result<(), Error> {
        match layout {
            RdbType::String => self.element(),
            RdbType::List | RdbType::Set => self.repeat(Self::element),
            RdbType::ListZiplist => self.packed_elements(ziplist),
            RdbType::ListOfZiplists => self.repeat(|this| this.packed_elements(ziplist)),
            RdbType::ListOfListpacks => self.repeat(|this| match this.input.number()? {
                NODE_ONE_ELEMENT => this.element(),
                NODE_LISTPACK => this.packed_elements(listpack),
                _ => Err(Error::Damaged),
            }),
            RdbType::SetIntset => self.packed_elements(intset),
            RdbType::SetListpack => self.packed_elements(listpack),
            RdbType::SortedSet => self.repeat(|this| {
                let (member, score) = (this.string()?, f64::from_le_bytes(this.input.array()?));
                intact(!score.is_nan())?;
                this.emit(ValuePart::Scored(&member, score))
            }),
            RdbType::SortedSetZiplist => self.packed_scores(ziplist),
            RdbType::SortedSetListpack => self.packed_scores(listpack),
            RdbType::Hash => self.repeat(|this| this.field(None)),
            RdbType::HashZiplist => self.packed_fields(ziplist),
            RdbType::HashListpack => self.packed_fields(listpack),
            RdbType::ValkeyHashWithDeadlines => self.repeat(|this| {
                let (field, value, deadline_ms) = (this.string()?, this.string()?, this.time_ms()?);
                this.emit(ValuePart::Field(&field, &value, deadline_ms))
            }),
            RdbType::HashWithDeadlines => {
                let earliest_ms = self.time_ms()?.ok_or(Error::Damaged)?;
                self.repeat(|this| {
                    // 0 stands for no deadline, and 1 for the earliest.
                    let later_ms = this.input.number()?.checked_sub(1);
                    this.field(later_ms.map(|ms| earliest_ms.saturating_add(ms)))
                })
            }
            RdbType::HashListpackWithDeadlines => {
                let _earliest_ms = self.time_ms()?;
                self.packed(listpack, |this, items| {
                    let (field, value, ms) =
                        (items.text()?, items.text()?, items.integer::<u64>()?);
                    this.emit(ValuePart::Field(&field, &value, (ms > 0).then_some(ms)))
                })
            }
            RdbType::Stream
            | RdbType::StreamWithCounters
            | RdbType::StreamWithActiveTimes
            | RdbType::StreamWithProducers
            | RdbType::StreamWithReleased => self.stream(layout),
            // They have no parts: see `ModuleReader`.
            RdbType::Json | RdbType::Bloom => Err(Error::Damaged),
        }
    }

    fn element(&mut self) -> Result<(), Error> {
        let element = self.string()?;
        self.emit(ValuePart::Element(&element))
    }

    fn field(&mut self, deadline_ms: Option<u64>) -> Result<(), Error> {
        let (field, value) = (self.string()?, self.string()?);
        self.emit(ValuePart::Field(&field, &value, deadline_ms))
    }

    /// Calls `read` until the packed list in the next string ends.
    fn packed(
        &mut self,
        open: OpenPacked,
        read: impl Fn(&mut Self, &mut PackedList<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let bytes = self.string()?;
        let mut items = open(&bytes)?;
        while items.has_more() {
            read(self, &mut items)?;
        }
        Ok(())
    }

    fn packed_elements(&mut self, open: OpenPacked) -> Result<(), Error> {
        self.packed(open, |this, items| this.emit(ValuePart::Element(&items.text()?)))
    }

    fn packed_fields(&mut self, open: OpenPacked) -> Result<(), Error> {
        self.packed(open, |this, items| {
            this.emit(ValuePart::Field(&items.text()?, &items.text()?, None))
        })
    }

    fn packed_scores(&mut self, open: OpenPacked) -> Result<(), Error> {
        self.packed(open, |this, items| {
            let (member, score) = (items.text()?, parse_double(&items.text()?));
            this.emit(ValuePart::Scored(&member, score.ok_or(Error::Damaged)?))
        })
    }
}
