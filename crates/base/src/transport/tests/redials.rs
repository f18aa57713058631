//! Which ends of a connection count as a refused redial.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::timeout_at;

use super::tcp::{soon, transport_to};
use crate::transport::frame::{HELLO_BYTES, Hello};
use crate::transport::transport_options::PeerOptions;
use crate::transport::{PROTOCOL_VERSION, Transport};

#[tokio::test]
async fn a_closed_port_counts_and_closed_connections_do_not() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (transport, _) = transport_to(listener.local_addr().unwrap(), PeerOptions::default());
    let mut refused = transport.refused_redials();
    for greets in [true, false, true] {
        let (mut socket, _) = listener.accept().await.unwrap();
        socket.read_exact(&mut [0; HELLO_BYTES]).await.unwrap();
        if greets {
            let hello = Hello { protocol: PROTOCOL_VERSION, node: 2, cluster_id: 0 };
            socket.write_all(&hello.encode()).await.unwrap();
        }
        assert!(refused.borrow().is_empty());
    }
    drop(listener);
    timeout_at(soon(), refused.changed()).await.unwrap().unwrap();
    assert!(refused.borrow().keys().map(|node| node.0).eq([2]));
}
