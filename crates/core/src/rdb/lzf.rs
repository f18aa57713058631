//! Decompresses LZF, the format of Marc Lehmann's LibLZF.
//!
//! | token | meaning |
//! | --- | --- |
//! | `000nnnnn` | n + 1 literal bytes follow |
//! | `nnnddddd dddddddd` | repeat n + 2 bytes, from d + 1 bytes back |
//! | `111ddddd nnnnnnnn dddddddd` | the same for n + 9 bytes |

use super::error::{Error, intact};

/// A token of 3 bytes gives at most 264.
pub(super) const RATIO_MAX: usize = 88;

/// Allocates `length` bytes, and fails unless the input gives exactly so many.
pub(super) fn inflate(mut input: &[u8], length: usize) -> Result<Vec<u8>, Error> {
    let mut out = Vec::with_capacity(length);
    while let Some(&token) = input.split_off_first() {
        let (high, low) = (usize::from(token >> 5), usize::from(token & 0x1f));
        if high == 0 {
            intact(out.len() + low < length)?;
            out.extend_from_slice(input.split_off(..low + 1).ok_or(Error::Damaged)?);
            continue;
        }
        let mut next = || input.split_off_first().map(|n| usize::from(*n)).ok_or(Error::Damaged);
        let end = out.len() + 2 + high + if high == 7 { next()? } else { 0 };
        let from = out.len().checked_sub(low * 256 + next()? + 1).ok_or(Error::Damaged)?;
        intact(end <= length)?;
        // A repeat that overlaps its own output doubles in each round.
        while out.len() < end {
            out.extend_from_within(from..out.len().min(from + end - out.len()));
        }
    }
    intact(out.len() == length).map(|()| out)
}
