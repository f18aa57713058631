//! Settings of the HTTP front end alone.

use raftcache_admin_model::user_input::list_items;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

/// The HTTP port: section `http`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HttpOptions {
    /// Additional host names that [browsers](docs/reference/http.md#use-a-browser) can use, such as the name of a
    /// proxy. Other programs need their public name here only while `default` needs no password.
    /// Allowed: host names without scheme, port or wildcard.
    #[serde(deserialize_with = "host_names")]
    pub allowed_hosts: Vec<String>,
}

/// A list of names, or one text that lists them.
fn host_names<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a list of host names")]
    enum HostNames {
        List(Vec<String>),
        Text(String),
    }
    let names = match HostNames::deserialize(input)? {
        HostNames::List(names) => names,
        HostNames::Text(text) => list_items(&text).map(str::to_owned).collect(),
    };
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    match names.iter().all(|name| !name.is_empty() && name.bytes().all(allowed)) {
        true => Ok(names),
        false => Err(D::Error::custom("expected host names without scheme, port or wildcard")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_plain_names() {
        let read = |value: &str| {
            let options = toml::from_str::<HttpOptions>(&format!("allowed_hosts = {value}"));
            options.ok().map(|options| options.allowed_hosts.join(" "))
        };
        assert_eq!(read("['a.example', 'b']").as_deref(), Some("a.example b"));
        for text in ["'a.example, b'", "'a.example b'", "'a.example;b'", "'[a.example, b]'"] {
            assert_eq!(read(text).as_deref(), Some("a.example b"), "{text}");
        }
        assert_eq!(read("''").as_deref(), Some(""));
        for bad in ["'https://a.example'", "'a.example:443'", "'*.example'", "['']", "7"] {
            assert_eq!(read(bad), None, "{bad}");
        }
    }
}
