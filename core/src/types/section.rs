//! How a section of the configuration is written: each key once, with its default and what it may be.
//!
//! The struct that a layer works with is the section; `config::Config` puts them together.

/// A section of the configuration.
pub trait Section: Default {
    /// The keys that are bounded by themselves. Rules between keys are in `config::rules`.
    fn bounds(&self) -> Vec<Bound<Self>>;
}

/// What one key may be.
#[derive(Debug)]
pub struct Bound<S> {
    /// Its name in the section.
    pub key: &'static str,
    /// Whether its value is within the bounds.
    pub holds: bool,
    /// The defaults with the least value of the key: the section knows how to print it.
    pub least: S,
    /// The same with its greatest.
    pub most: S,
}

/// Declares a section: `key: Type = default;` or `key: Type = default, least..=most;`. Keys that people
/// do not set are marked `#[serde(skip)]`.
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
