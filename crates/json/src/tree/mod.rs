//! A counted B+ tree whose pages are records. It holds a long string, array or object, or an object's index.
//!
//! A page is its height, then entries. A branch has the id, the number of entries and the first key of each child. So a
//! [`Cursor`] finds an entry by position or by key.
//!
//! Only [`TreeBuilder`] writes pages, from left to right. To edit a tree, [`splice`] gives the builder the entries of the
//! changed leaves, and the other subtrees whole. Splits and merges follow from where the builder cuts.

mod builder;
mod cursor;
mod page;
mod splice;

pub use builder::{LEAF_BYTES, TreeBuilder};
pub use cursor::Cursor;
pub use page::{Child, Entry, Layout, Page, Tree};
pub use splice::{Splice, splice};
