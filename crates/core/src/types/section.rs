//! The `section!` macro, which declares each configuration key once, with its default and its range.
//!
//! A layer uses its section's struct directly; `config::Config` combines the sections.

/// A section of the configuration.
pub trait Section: Default {
    /// The ranges of single keys. Rules between keys are in `config::rules`.
    fn bounds(&self) -> Vec<Bound<Self>>;
}

/// The allowed range of one key.
#[derive(Debug)]
pub struct Bound<S> {
    pub key: &'static str,
    /// Whether the key's value is in the range.
    pub holds: bool,
    /// The default section with this key at its minimum; serialising it prints the minimum in the key's unit.
    pub least: S,
    /// The default section with this key at its maximum; serialising it prints the maximum in the key's unit.
    pub most: S,
}

/// Declares a section: `key: Type = default;` or `key: Type = default, least..=most;`. Keys that users cannot set are
/// marked `#[serde(skip)]`.
///
/// `make docs` copies the first paragraph of a key's doc comment to `docs/reference/configuration.md`, so write it for
/// operators, with links from the repository's root. End it with "Allowed: ..." unless the key has a range, or is a
/// boolean, a path or a socket address. The comment of the field that holds a section introduces its table.
#[macro_export]
macro_rules! section {
    (
        $(#[$about:meta])*
        pub struct $name:ident {
            $(
                $(#[$attribute:meta])*
                $key:ident: $type:ty = $default:expr $(, $range:expr)?;
            )*
        }
    ) => {
        $(#[$about])*
        #[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub struct $name {
            $(
                $(#[$attribute])*
                #[doc = concat!("\n\nDefault `", stringify!($default), "`" $(, "; `", stringify!($range), "`")?, ".")]
                pub $key: $type,
            )*
        }

        impl Default for $name {
            fn default() -> Self {
                $name { $($key: $default,)* }
            }
        }

        impl $crate::types::section::Section for $name {
            #[allow(clippy::needless_update, reason = "a section may have one key")]
            fn bounds(&self) -> Vec<$crate::types::section::Bound<Self>> {
                vec![$($({
                    let range: std::ops::RangeInclusive<$type> = $range;
                    $crate::types::section::Bound {
                        key: stringify!($key),
                        holds: range.contains(&self.$key),
                        least: $name { $key: *range.start(), ..$name::default() },
                        most: $name { $key: *range.end(), ..$name::default() },
                    }
                },)?)*]
            }
        }
    };
}
