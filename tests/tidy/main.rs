//! Checks of the repository itself: the shape of the source, and the manual against the code.

mod code;
mod docs;
mod offered;
mod source;
