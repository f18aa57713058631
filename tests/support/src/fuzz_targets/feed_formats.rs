//! The change feed: cursors from clients, and messages from peers and other clusters.

use bytes::{Bytes, BytesMut};
use raftcache_core::feed::{Cursor, FeedEvent, FeedReply, FeedRequest, TreeReply, TreeRequest};

use super::Target;

/// Whether the input decodes. If so, the value must survive a round trip.
macro_rules! decodes {
    ($type:ident, $input:ident) => {
        $type::decode(&mut Bytes::copy_from_slice($input))
            .map(|value| {
                let mut out = BytesMut::new();
                value.encode(&mut out);
                assert_eq!($type::decode(&mut out.freeze()), Ok(value));
            })
            .is_ok()
    };
}

/// Takes the binary form too, because random text does not pass the checksum.
pub fn cursors() -> Target {
    let tracks = [2, 1, 2, 3, 4, 5, 0, 0, 0, 1, 0, 7, 1, 2, 3, 4, 5, 1, 6, 1, 7, 0, 1, 8, 1];
    let binary = [&[9; 16][..], &tracks].concat();
    let text = Cursor::decode(&mut binary.clone().into()).expect("the sample is valid").to_string();
    Target::new([binary, text.into_bytes()], |input| {
        let parsed = String::from_utf8_lossy(input).parse::<Cursor>().map(|cursor| {
            assert_eq!(cursor.to_string().parse::<Cursor>().ok(), Some(cursor));
        });
        decodes!(Cursor, input) || parsed.is_ok()
    })
}

/// The first byte selects the type.
pub fn messages() -> Target {
    let valid: [&[u8]; 7] = [
        &[0, 1, 2, 1, 2, 3, 4, 1, 1, 1, 0, 2, 1, b'k', 1, 1, 1, 1, 0, 5, 6],
        &[1, 0, 1, 3, 4, 1, 7, 1, 1, 0, 4, 0, 1, 1, 2, 0, 8, 1, 0, 1, 9],
        &[2, 0, 1, 2, 3, 4, 1, 1, 1, 1, 1, 3],
        &[2, 2, 0, 1, b'k', 5, 6, 0, 1, 7, 1, 8, 1, 0, 1, 1, 1, b'v'],
        &[2, 2, 0, 1, b'k', 5, 6, 2, 1, 0, 0, 1, 0, 3, 1, 1, b'p'],
        &[3, 1, b'k', 1, 2],
        &[4, 0, 1, b'p', 1],
    ];
    Target::new(valid, |input| match input {
        [0, rest @ ..] => decodes!(FeedRequest, rest),
        [1, rest @ ..] => decodes!(FeedReply, rest),
        [2, rest @ ..] => decodes!(FeedEvent, rest),
        [3, rest @ ..] => decodes!(TreeRequest, rest),
        [4, rest @ ..] => decodes!(TreeReply, rest),
        _ => false,
    })
}
