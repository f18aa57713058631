//! The payload of `FrameKind::Sentinel`. The routing table has neither a node's readiness nor, beside a cluster port, its
//! plain port.

use bytes::Bytes;

/// How well a node can serve clients, the worst first. The numbers go over the wire.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Fitness {
    NoQuorum = 0,
    NotReady = 1,
    Ready = 2,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::resp) struct SentinelReport {
    pub(super) fitness: Fitness,
    /// The node knows that the cluster has Sentinel clients.
    pub(super) is_used: bool,
    /// The node may have named the report's receiver to a client as its master.
    pub(super) has_named_receiver: bool,
    /// The host of the node's `advertise.resp`.
    pub(in crate::resp) host: String,
    pub(in crate::resp) port: u16,
}

impl SentinelReport {
    /// The host and the port with a space between them, as in `+switch-master`.
    pub(super) fn host_and_port(&self) -> String {
        format!("{} {}", self.host, self.port)
    }

    pub(super) fn encode(&self) -> Bytes {
        let [low, high] = self.port.to_le_bytes();
        let flags = u8::from(self.is_used) | (u8::from(self.has_named_receiver) << 1);
        let head = [self.fitness as u8, flags, low, high];
        [&head[..], self.host.as_bytes()].concat().into()
    }

    pub(super) fn decode(frame: &[u8]) -> Option<Self> {
        let [fitness, flags, low, high, host @ ..] = frame else { return None };
        let all = [Fitness::NoQuorum, Fitness::NotReady, Fitness::Ready];
        Some(SentinelReport {
            fitness: *all.get(usize::from(*fitness))?,
            is_used: flags & 1 != 0,
            has_named_receiver: flags & 2 != 0,
            host: std::str::from_utf8(host).ok()?.to_owned(),
            port: u16::from_le_bytes([*low, *high]),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let report = SentinelReport {
            fitness: Fitness::Ready,
            is_used: true,
            has_named_receiver: true,
            host: "h".to_owned(),
            port: 259,
        };
        assert_eq!(report.encode()[..], [2, 3, 3, 1, b'h']);
        assert_eq!(SentinelReport::decode(&report.encode()), Some(report));
        for malformed in [&[2, 1, 3][..], &[3, 1, 3, 1], &[2, 1, 3, 1, 0xff]] {
            assert_eq!(SentinelReport::decode(malformed), None);
        }
    }
}
