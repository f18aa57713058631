//! Strings as arrays of bits.

use super::row::Row;

pub(super) const ROWS: &[Row] = &[];
