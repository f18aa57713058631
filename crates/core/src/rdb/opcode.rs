//! The first byte of each record of an RDB file that is not a key. A key begins with its value's type.

/// In Redis, a module's data about the next key. In Valkey, a slot migration.
pub const DIALECT: u8 = 243;
pub const SLOT_SIZES: u8 = 244;
/// Precedes the source of a function library.
pub const FUNCTION: u8 = 245;
pub const MODULE_DATA: u8 = 247;
pub const IDLE_TIME: u8 = 248;
pub const FREQUENCY: u8 = 249;
pub const PROPERTY: u8 = 250;
pub const DATABASE_SIZES: u8 = 251;
pub const DEADLINE_MS: u8 = 252;
pub const DEADLINE_SECONDS: u8 = 253;
pub const DATABASE: u8 = 254;
pub const END: u8 = 255;
