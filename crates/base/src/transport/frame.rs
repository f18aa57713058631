//! The wire format between nodes: a hello each way, then frames.
//!
//! ```text
//! hello  magic "RCPH" | protocol u32 | node u64 | cluster u128
//! frame  payload length u32 | group u32 | id u64 | kind u8 | status u8 | payload
//! ```
//!
//! Numbers are little-endian. The caller sends its hello first. Requests are served in order of arrival; replies
//! return in any order. Nodes with different protocol versions refuse each other.

use std::io;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use raftcache_core::types::limits::FRAME_BYTES_MAX;
use raftcache_core::types::{GroupId, RequestLimits};

use super::fragments::WINDOW_BYTES;

/// The first bytes of a hello.
pub const MAGIC: [u8; 4] = *b"RCPH";
/// Bytes of a hello.
pub const HELLO_BYTES: usize = 32;
/// Bytes of a frame before its payload.
pub const HEAD_BYTES: usize = 18;
/// Longest payload: the largest request or reply, with the framing of its steps.
pub const PAYLOAD_BYTES_MAX: usize = RequestLimits::CEILING.request_bytes / 2 * 3;

/// The handshake: the first message of each side.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hello {
    pub protocol: u32,
    /// The sender's node id; a caller's is at least 1.
    pub node: u64,
    /// The sender's cluster; 0 while it knows none. Frames other than the hellos that form a cluster are served to
    /// nodes of one's own cluster only.
    pub cluster_id: u128,
}

impl Hello {
    pub fn encode(&self) -> [u8; HELLO_BYTES] {
        let mut bytes = [0; HELLO_BYTES];
        let mut out = &mut bytes[..];
        out.put_slice(&MAGIC);
        out.put_u32_le(self.protocol);
        out.put_u64_le(self.node);
        out.put_u128_le(self.cluster_id);
        bytes
    }

    /// Reads what `encode` wrote; `None` if it is something else.
    pub fn decode(bytes: [u8; HELLO_BYTES]) -> Option<Self> {
        let mut input = &bytes[..];
        let is_hello = input.get_u32_le() == u32::from_le_bytes(MAGIC);
        let (protocol, node) = (input.get_u32_le(), input.get_u64_le());
        is_hello.then(|| Hello { protocol, node, cluster_id: input.get_u128_le() })
    }
}

/// Whether a frame is a request, a reply or a keepalive. Tags go over the wire, append only.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Status {
    Request = 0,
    /// An answer; the payload is what the handler returned.
    Answer = 1,
    /// An answer: refused, nothing was done; the payload is the reason in UTF-8.
    Refused = 2,
    /// The handler failed, or its reply is too large: the outcome is unknown. The payload is the reason in UTF-8.
    Failed = 3,
    /// Neither a request nor a reply.
    Keepalive = 4,
    /// The payload is the header of a frame that follows in `fragments`.
    Large = 5,
    /// The next bytes of that frame.
    Fragment = 6,
    /// Acknowledges one fragment.
    Received = 7,
}

impl Status {
    fn from_tag(tag: u8) -> Option<Self> {
        use Status::*;
        let all = [Request, Answer, Refused, Failed, Keepalive, Large, Fragment, Received];
        all.into_iter().find(|status| *status as u8 == tag)
    }
}

/// A request of a group, or its answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Frame {
    /// Chosen by the caller, unique per connection; the reply repeats it.
    pub id: u64,
    /// The group; 0 in answers.
    pub group: GroupId,
    /// Tag of a `FrameKind`; 0 in answers.
    pub kind: u8,
    pub status: Status,
    /// At most `PAYLOAD_BYTES_MAX` bytes, together with `rest`.
    pub payload: Bytes,
    /// Further pieces of the payload, sent without a copy. Empty in a frame that was read.
    pub rest: Vec<Bytes>,
}

impl Frame {
    /// An answer to the request of that id.
    pub fn answer(id: u64, status: Status, payload: Bytes) -> Self {
        Frame { id, group: GroupId(0), kind: 0, status, payload, rest: Vec::new() }
    }

    /// Bytes that it takes on the wire.
    pub fn size_bytes(&self) -> usize {
        HEAD_BYTES + self.payload.len() + self.rest.iter().map(Bytes::len).sum::<usize>()
    }

    /// Whether it travels in fragments.
    pub fn is_large(&self) -> bool {
        self.size_bytes() > HEAD_BYTES + FRAME_BYTES_MAX
    }

    /// Bytes that count against the limits of a connection. A large frame must not stop Raft's: its sender and its
    /// handler bound its memory.
    pub fn charged_bytes(&self) -> usize {
        if self.is_large() { WINDOW_BYTES } else { self.size_bytes() }
    }

    /// Appends the frame's header.
    pub fn put_head(&self, out: &mut BytesMut) {
        let len = u32::try_from(self.size_bytes() - HEAD_BYTES).expect("at most PAYLOAD_BYTES_MAX");
        out.put_u32_le(len);
        out.put_u32_le(self.group.0);
        out.put_u64_le(self.id);
        out.put_u8(self.kind);
        out.put_u8(self.status as u8);
    }

    /// Reads what `put_head` wrote: the frame without its payload, and how long that is.
    ///
    /// # Errors
    /// The length exceeds `FRAME_BYTES_MAX`, or the status is unknown.
    pub fn get_head(head: &[u8]) -> io::Result<(Self, usize)> {
        Self::get_head_within(head, FRAME_BYTES_MAX)
    }

    pub(super) fn get_head_within(mut head: &[u8], len_max: usize) -> io::Result<(Self, usize)> {
        let invalid = |what: String| io::Error::new(io::ErrorKind::InvalidData, what);
        let len = head.get_u32_le() as usize;
        if len > len_max {
            return Err(invalid(format!("a frame of {len} bytes")));
        }
        let (group, id, kind) = (GroupId(head.get_u32_le()), head.get_u64_le(), head.get_u8());
        let tag = head.get_u8();
        let status = Status::from_tag(tag).ok_or_else(|| invalid(format!("status {tag}")))?;
        Ok((Frame { id, group, kind, status, payload: Bytes::new(), rest: Vec::new() }, len))
    }
}

#[cfg(test)]
mod tests {
    use raftcache_core::types::wire::hex;

    use super::*;
    use crate::transport::{FrameKind, PROTOCOL_VERSION};

    /// These bytes belong to level 1.
    #[test]
    fn golden_bytes() {
        assert_eq!(PROTOCOL_VERSION, 19);
        let hello = Hello { protocol: 17, node: 2, cluster_id: 5 << 64 | 6 };
        let golden = "52435048 11000000 0200000000000000 06000000000000000500000000000000";
        assert_eq!(hex(&hello.encode()), golden.replace(' ', ""));
        assert_eq!(Hello::decode(hello.encode()), Some(hello));
        assert_eq!(Hello::decode([0xff; HELLO_BYTES]), None);

        let payload = Bytes::from_static(b"ab");
        let kind = FrameKind::Forward.tag();
        let frame = Frame {
            id: 300,
            group: GroupId(7),
            kind,
            status: Status::Failed,
            payload,
            rest: Vec::new(),
        };
        let mut head = BytesMut::new();
        frame.put_head(&mut head);
        assert_eq!(hex(&head), "02000000 07000000 2c01000000000000 06 03".replace(' ', ""));
        assert_eq!((head.len(), frame.size_bytes()), (HEAD_BYTES, HEAD_BYTES + 2));
        let (read, len) = Frame::get_head(&head).unwrap();
        assert_eq!((Frame { payload: frame.payload.clone(), ..read }, len), (frame, 2));
    }

    #[test]
    fn what_no_node_says_is_refused() {
        let head = |len: usize, status: u8| {
            let mut head = [0; HEAD_BYTES];
            head[..4].copy_from_slice(&u32::try_from(len).unwrap().to_le_bytes());
            head[HEAD_BYTES - 1] = status;
            Frame::get_head(&head).map(|(_, len)| len).map_err(|error| error.to_string())
        };
        assert_eq!(head(FRAME_BYTES_MAX, 4), Ok(FRAME_BYTES_MAX));
        assert_eq!(head(FRAME_BYTES_MAX + 1, 0), Err("a frame of 8388609 bytes".to_owned()));
        assert_eq!(head(0, 8), Err("status 8".to_owned()));
    }

    #[test]
    fn kinds_keep_their_tags() {
        use FrameKind::*;
        let kinds = [
            Append,
            Vote,
            PreVote,
            TransferLeader,
            Snapshot,
            Forward,
            Hello,
            Control,
            Table,
            Status,
            Clock,
            Confirm,
            Level,
            Script,
            Users,
            Applied,
            HotKeys,
            WaitCheck,
            WaitNotices,
            Publish,
            Census,
            FollowSecret,
            Feed,
        ];
        for (tag, kind) in (1..).zip(kinds).chain([
            (50, Holders),
            (51, MoveProgress),
            (57, Lag),
            (62, WaitRenewals),
            (68, Pops),
            (69, Broadcast),
            (70, Clients),
            (74, Turns),
        ]) {
            assert_eq!(kind.tag(), tag);
            assert_eq!(FrameKind::from_tag(tag), Some(kind));
        }
        assert!(
            [0, kinds.len() as u8 + 1, u8::MAX]
                .iter()
                .all(|tag| FrameKind::from_tag(*tag).is_none())
        );
    }
}
