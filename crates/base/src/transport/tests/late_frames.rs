//! Frames that arrive after a silence.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use raftcache_core::types::{GroupId, NodeId};

use super::tcp::echo;
use crate::metrics::Metrics;
use crate::runtime::task::spawn;
use crate::tls::MaybeTls;
use crate::transport::FrameKind;
use crate::transport::frame::{Frame, Status};
use crate::transport::frame_socket::FrameSocket;
use crate::transport::peer_connection::InboundConnection;
use crate::transport::transport_options::PeerOptions;

#[tokio::test(start_paused = true)]
async fn forwarded_frames_are_refused_just_after_a_silence() {
    let (near, far) = tokio::io::duplex(4096);
    let options = PeerOptions::default();
    let far = MaybeTls::Memory(far);
    let _peer = spawn(
        "peer",
        InboundConnection::new((NodeId(1), 0), far, echo(), Metrics::new(), &options),
    );
    let mut socket = FrameSocket::new(near, &options);
    for (silence_ms, kind, status) in [
        (500, FrameKind::Forward, Status::Answer),
        (1_200, FrameKind::Append, Status::Answer),
        (10, FrameKind::Forward, Status::Refused),
        (100, FrameKind::Forward, Status::Answer),
    ] {
        tokio::time::sleep(Duration::from_millis(silence_ms)).await;
        let request = Frame::answer(1, Status::Request, Bytes::new());
        socket.push(Frame { group: GroupId::CONTROLLER, kind: kind.tag(), ..request });
        poll_fn(|cx| socket.poll_flush(cx)).await.unwrap();
        let mut answers = VecDeque::new();
        while answers.is_empty() {
            assert!(poll_fn(|cx| socket.poll_read(cx, &mut answers)).await.unwrap());
        }
        assert_eq!(answers[0].status, status, "{kind:?} after {silence_ms} ms");
    }
}
