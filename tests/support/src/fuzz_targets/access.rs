//! The rules of users, and the header that names one.

use raftcache_base::auth::{Credentials, User};
use raftcache_core::types::limits::USER_NAME_BYTES_MAX;

use super::Target;

/// Arguments of `ACL SETUSER`, separated by commas. The cluster stores a user as text, which must give the same user.
pub fn acl_rules() -> Target {
    let hash = format!("on,#argon2id:{}:{}", "0a".repeat(16), "b1".repeat(32));
    let sound = [
        "on,nopass,~a*,%R~b[c-d],&e,+@read,-get,+select|1",
        "reset,(+set ~z),(,%W~*,+config|get)",
        &hash,
    ];
    Target::new(sound, |input| {
        // Hashing is slow on purpose, and parses nothing.
        let rules =
            input.split(|byte| *byte == b',').filter(|rule| !matches!(rule, [b'>' | b'<', ..]));
        let Ok(user) = User::new(b"a").and_then(|user| user.with_rules(rules)) else {
            return false;
        };
        assert_eq!(User::parse("a", &user.rules()), Ok(user));
        true
    })
}

/// A header gives a password for a name of bounded length, or nothing.
pub fn authorization_headers() -> Target {
    Target::new(["Basic YTpi", "basic  OnB3Og== ", "BASIC w6Q6eA"], |input| {
        match Credentials::of_header(input) {
            Ok(Some(Credentials::Password { user, .. })) => {
                assert!(
                    (1..=USER_NAME_BYTES_MAX + 1).contains(&user.chars().count())
                        && !user.contains(':')
                );
                true
            }
            Ok(Some(other)) => panic!("{other:?}"),
            Ok(None) | Err(_) => false,
        }
    })
}
