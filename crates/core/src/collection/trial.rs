//! Temporary switches for measurements.
#![allow(clippy::disallowed_methods, reason = "temporary")]

use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering};

static BITS: AtomicU64 = AtomicU64::new(0);
static START: Once = Once::new();

/// Whether the number in the file `SCRIPT_TRIAL` has this bit.
pub fn on(bit: u32) -> bool {
    START.call_once(|| {
        let Ok(path) = std::env::var("SCRIPT_TRIAL") else { return };
        std::thread::spawn(move || {
            while let Ok(text) = std::fs::read_to_string(&path) {
                BITS.store(text.parse().unwrap_or(0), Ordering::Relaxed);
                std::thread::sleep(std::time::Duration::from_millis(30));
            }
        });
    });
    BITS.load(Ordering::Relaxed) & (1 << bit) != 0
}
