//! What nodes send each other passes through here, so that any link can be cut in either direction, slow or lossy.
//!
//! Each node tells the others the address of its proxy. Who connects to it is seen by whose process has the
//! other end of the connection, which Linux tells under `/proc`. A cut link is silent: what was sent waits,
//! as it would in a network that lost it and gets it again, and arrives when the link is whole.
//! The port of a dead node refuses connections, as its own would.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use raftcache_client::shared::task;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{broadcast, watch};
use tokio::task::JoinHandle;

use super::Cuts;

/// Bytes that pass at a time.
const PIECE: usize = 64 * 1024;

#[derive(Debug)]
struct Shared {
    /// Process ids by node. Held to look.
    processes: Mutex<Vec<Option<u32>>>,
    cuts: watch::Sender<Cuts>,
    /// The nodes whose links are impaired.
    impaired: Mutex<Vec<(usize, Impairment)>>,
    /// By node.
    ports: watch::Sender<Vec<PortState>>,
    resets: broadcast::Sender<(usize, Reset)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PortState {
    Open,
    /// Until the links are healed.
    Refusing,
    /// Until the node is started.
    Dead,
}

/// How the connections of a living node end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reset {
    /// Both ends get a reset, and can connect again.
    BothEnds,
    /// Both ends get a reset, and the node's port refuses connections. The node can connect to the others.
    Refusing,
    /// The node's port refuses connections, and only the other ends get a reset. To them it looks dead.
    OneSided,
}

/// More than can stand at once.
const RESETS_QUEUED_MAX: usize = 16;
/// Between two attempts to listen or to accept.
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// What is wrong with a link that is not cut.
#[derive(Clone, Copy, Debug)]
pub enum Impairment {
    /// Everything comes late.
    Slow,
    /// Packets are lost, as programs see that through TCP: the stream stands still until a retransmission gets through,
    /// and at times the connection breaks in the middle of what was sent.
    Lossy,
}

/// Share of transmissions that a lossy link loses.
const LOST: f64 = 0.25;
/// Time before each retransmission: Linux's shortest, then doubled (RFC 6298). If the last is lost too, the connection
/// breaks.
const RETRANSMIT_MS: [u64; 2] = [200, 400];

/// Waits for as long as a piece takes on a lossy link. False if it never gets through.
async fn gets_through() -> bool {
    for wait_ms in RETRANSMIT_MS {
        if !rand::random_bool(LOST) {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(wait_ms)).await;
    }
    !rand::random_bool(LOST)
}

/// Longest that a piece takes on a slow link; it is drawn for each.
const SLOW_MAX: Duration = Duration::from_millis(300);

/// One listener for each node.
#[derive(Debug)]
pub struct Proxy {
    shared: Arc<Shared>,
    listeners: Vec<JoinHandle<Option<()>>>,
    /// What the nodes advertise.
    pub addresses: Vec<SocketAddr>,
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.listeners.iter().for_each(JoinHandle::abort);
    }
}

impl Proxy {
    /// Before nodes that will listen at these addresses.
    pub async fn start(nodes: &[SocketAddr]) -> io::Result<Proxy> {
        let shared = Arc::new(Shared {
            processes: Mutex::new(vec![None; nodes.len()]),
            cuts: watch::Sender::new(Cuts::new()),
            impaired: Mutex::default(),
            ports: watch::Sender::new(vec![PortState::Open; nodes.len()]),
            resets: broadcast::Sender::new(RESETS_QUEUED_MAX),
        });
        let (mut listeners, mut addresses) = (Vec::new(), Vec::new());
        for (to, node) in nodes.iter().enumerate() {
            // Keeps the port from other programs while nothing listens.
            let reserved = bound(([127, 0, 0, 1], 0).into())?;
            let address = reserved.local_addr()?;
            addresses.push(address);
            let serve = serve((listen(address)?, address), Arc::clone(&shared), to, *node);
            listeners.push(task::spawn("proxy", async move {
                let _reserved = reserved;
                serve.await;
            }));
        }
        Ok(Proxy { shared, listeners, addresses })
    }

    /// This process is that node from now on.
    pub fn runs(&self, node: usize, process: Option<u32>) {
        self.shared.processes.lock()[node] = process;
        let state = if process.is_some() { PortState::Open } else { PortState::Dead };
        self.shared.ports.send_modify(|ports| ports[node] = state);
    }

    /// Ends the connections from and to this node.
    pub fn reset(&self, node: usize, how: Reset) {
        if how != Reset::BothEnds {
            self.shared.ports.send_modify(|ports| ports[node] = PortState::Refusing);
        }
        // Without a connection nobody receives it.
        let _ = self.shared.resets.send((node, how));
    }

    /// These links are cut from now on and all others are whole.
    pub fn cut(&self, cuts: &Cuts) {
        self.shared.cuts.send_replace(cuts.clone());
    }

    /// The links of this node are impaired from now on. On a link between two such nodes the first counts.
    pub fn impair(&self, node: usize, how: Impairment) {
        self.shared.impaired.lock().push((node, how));
    }

    /// No link is cut or impaired any more.
    pub fn heal(&self) {
        self.cut(&Cuts::new());
        self.shared.impaired.lock().clear();
        self.shared.ports.send_modify(|ports| {
            for port in ports.iter_mut().filter(|port| **port == PortState::Refusing) {
                *port = PortState::Open;
            }
        });
    }
}

fn bound(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    bound(address)?.listen(128)
}

/// Closing is not enough: a child process that is being started holds a copy of the socket until the end of its `exec`.
/// On Linux, shutdown(2) ends the listening of all copies.
fn stop_listening(listener: TcpListener) -> io::Result<()> {
    std::net::TcpStream::from(OwnedFd::from(listener.into_std()?)).shutdown(Shutdown::Both)
}

/// Listens whenever the port of the node `to` is open.
async fn serve(
    (first, address): (TcpListener, SocketAddr),
    shared: Arc<Shared>,
    to: usize,
    node: SocketAddr,
) {
    let (mut ports, mut listener) = (shared.ports.subscribe(), Ok(first));
    loop {
        match listener {
            Ok(listener) => {
                tokio::select! {
                    _ = ports.wait_for(|ports| ports[to] != PortState::Open) => {}
                    () = accept(&listener, Arc::clone(&shared), to, node) => {}
                }
                if let Err(error) = stop_listening(listener) {
                    eprintln!("the proxy cannot stop listening at {address}: {error}");
                }
            }
            Err(error) => {
                eprintln!("the proxy cannot listen at {address}: {error}");
                tokio::time::sleep(RETRY_AFTER).await;
            }
        }
        if ports.wait_for(|ports| ports[to] == PortState::Open).await.is_err() {
            return;
        }
        listener = listen(address);
    }
}

async fn accept(listener: &TcpListener, shared: Arc<Shared>, to: usize, node: SocketAddr) {
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            // Out of open files, most likely: the others will close some.
            tokio::time::sleep(RETRY_AFTER).await;
            continue;
        };
        let shared = Arc::clone(&shared);
        // Both ends see an error as the end of the connection, which it is.
        task::spawn("proxy connection", async move { drop(join(socket, shared, to, node).await) });
    }
}

async fn join(
    mut socket: TcpStream,
    shared: Arc<Shared>,
    to: usize,
    node: SocketAddr,
) -> io::Result<()> {
    let resets = shared.resets.subscribe();
    let (near, far) = (socket.local_addr()?, socket.peer_addr()?);
    let processes = shared.processes.lock().clone();
    #[expect(clippy::disallowed_methods, reason = "this program has the system allocator")]
    let from = tokio::task::spawn_blocking(move || owner(&processes, far, near)).await??;
    let Some(from) = from else { return Ok(()) };
    let mut behind = TcpStream::connect(node).await?;
    socket.set_nodelay(true)?;
    behind.set_nodelay(true)?;
    let ((there, back), (answer, ask)) = (socket.split(), behind.split());
    let forth = pass(there, ask, &shared, (from, to));
    let back = pass(answer, back, &shared, (to, from));
    // One end that is gone takes the other with it.
    let (target, how) = tokio::select! {
        ended = forth => return ended,
        ended = back => return ended,
        Some(reset) = next_reset(resets, [from, to]) => reset,
    };
    let (mut own, other) = if target == from { (socket, behind) } else { (behind, socket) };
    other.set_zero_linger()?;
    drop(other);
    if how == Reset::OneSided {
        // Silent, until the node gives the connection up.
        tokio::io::copy(&mut own, &mut tokio::io::sink()).await?;
    }
    own.set_zero_linger()
}

async fn next_reset(
    mut resets: broadcast::Receiver<(usize, Reset)>,
    ends: [usize; 2],
) -> Option<(usize, Reset)> {
    loop {
        let reset = resets.recv().await.ok()?;
        if ends.contains(&reset.0) {
            return Some(reset);
        }
    }
}

async fn pass(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    shared: &Shared,
    link: (usize, usize),
) -> io::Result<()> {
    let (mut piece, mut cuts) = (vec![0; PIECE], shared.cuts.subscribe());
    loop {
        let length = from.read(&mut piece).await?;
        let of_link = |(node, _): &(usize, Impairment)| [link.0, link.1].contains(node);
        let impaired = shared.impaired.lock().iter().copied().find(of_link);
        let breaks = match impaired {
            Some((_, Impairment::Slow)) => {
                tokio::time::sleep(SLOW_MAX.mul_f64(rand::random())).await;
                false
            }
            Some((_, Impairment::Lossy)) => !gets_through().await,
            None => false,
        };
        if cuts.wait_for(|cuts| !cuts.contains(&link)).await.is_err() || length == 0 {
            return Ok(());
        }
        if breaks {
            return to.write_all(&piece[..rand::random_range(0..length)]).await;
        }
        to.write_all(&piece[..length]).await?;
    }
}

/// Which node has the socket from `own` to `other`, by its process.
fn owner(
    processes: &[Option<u32>],
    own: SocketAddr,
    other: SocketAddr,
) -> io::Result<Option<usize>> {
    let Some(inode) = inode(&std::fs::read_to_string("/proc/net/tcp")?, own, other) else {
        return Ok(None);
    };
    let link = format!("socket:[{inode}]");
    for (node, process) in processes.iter().enumerate() {
        let Some(process) = process else { continue };
        // A process that has just ended has no files.
        let Ok(files) = std::fs::read_dir(format!("/proc/{process}/fd")) else { continue };
        let mut links = files.flatten().filter_map(|file| std::fs::read_link(file.path()).ok());
        if links.any(|target| target.as_os_str() == link.as_str()) {
            return Ok(Some(node));
        }
    }
    Ok(None)
}

/// The inode of a connection, from the kernel's table.
fn inode(table: &str, own: SocketAddr, other: SocketAddr) -> Option<u64> {
    let written = |address: SocketAddr| match address {
        // As the machine keeps it, which on those we run on is the last byte first.
        SocketAddr::V4(v4) => {
            format!("{:08X}:{:04X}", u32::from_le_bytes(v4.ip().octets()), v4.port())
        }
        SocketAddr::V6(_) => String::new(),
    };
    let (own, other) = (written(own), written(other));
    let of_line = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let ours = fields.get(1) == Some(&own.as_str()) && fields.get(2) == Some(&other.as_str());
        fields.get(9).filter(|_| ours)?.parse().ok()
    };
    table.lines().find_map(of_line)
}

#[cfg(test)]
mod tests {
    use raftcache_client::shared::clock::now;

    use super::*;

    /// Node 0 is this process, node 1 an echo of it.
    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    async fn a_cut_link_is_silent_and_loses_nothing() {
        let echo = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let own: SocketAddr = "127.0.0.1:9".parse().unwrap();
        let proxy = Proxy::start(&[own, echo.local_addr().unwrap()]).await.unwrap();
        proxy.runs(0, Some(std::process::id()));
        let mut socket = TcpStream::connect(proxy.addresses[1]).await.unwrap();
        let (mut behind, _) = echo.accept().await.unwrap();
        let mut seen = [0; 1];
        socket.write_all(b"a").await.unwrap();
        behind.read_exact(&mut seen).await.unwrap();

        // Its answers do not come back, what it is told still arrives.
        proxy.cut(&Cuts::from([(1, 0)]));
        behind.write_all(b"b").await.unwrap();
        socket.write_all(b"c").await.unwrap();
        behind.read_exact(&mut seen).await.unwrap();
        assert_eq!(&seen, b"c");
        let silent = tokio::time::timeout(Duration::from_millis(100), socket.read_exact(&mut seen));
        assert!(silent.await.is_err(), "the answer came through a cut link");
        proxy.cut(&Cuts::new());
        socket.read_exact(&mut seen).await.unwrap();
        assert_eq!(&seen, b"b");

        // Ten pieces take 1.5 s in the mean.
        let began = now();
        proxy.impair(1, Impairment::Slow);
        for _ in 0..10 {
            behind.write_all(b"d").await.unwrap();
            socket.read_exact(&mut seen).await.unwrap();
        }
        assert!(began.elapsed() > SLOW_MAX, "{:?}", began.elapsed());
    }

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    async fn a_reset_reaches_one_end_or_both_and_may_close_the_port() {
        let node = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Proxy::start(&[node.local_addr().unwrap(); 2]).await.unwrap();
        proxy.runs(0, Some(std::process::id()));
        let connect = || TcpStream::connect(proxy.addresses[1]);
        for how in [Reset::OneSided, Reset::Refusing, Reset::BothEnds] {
            let mut socket = loop {
                match connect().await {
                    Ok(socket) => break socket,
                    Err(_) => tokio::task::yield_now().await,
                }
            };
            let (mut behind, _) = node.accept().await.unwrap();
            proxy.reset(1, how);
            assert_eq!(socket.read_u8().await.unwrap_err().kind(), io::ErrorKind::ConnectionReset);
            let noticed = tokio::time::timeout(Duration::from_millis(100), behind.read_u8()).await;
            assert_eq!(noticed.is_err(), how == Reset::OneSided, "{how:?}");
            assert_eq!(connect().await.is_ok(), how == Reset::BothEnds, "{how:?}");
            proxy.heal();
        }
    }

    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    async fn a_port_closes_and_opens_while_a_copy_of_its_socket_exists() {
        let reserved = bound(([127, 0, 0, 1], 0).into()).unwrap();
        let address = reserved.local_addr().unwrap();
        let listener = listen(address).unwrap();
        let _inherited = std::os::fd::AsFd::as_fd(&listener).try_clone_to_owned().unwrap();
        stop_listening(listener).unwrap();
        let refused = TcpStream::connect(address).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
        listen(address).unwrap();
    }

    /// On average, 1,500 of 2,000 pieces pass at once and 31 are lost.
    #[tokio::test]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs Linux")]
    async fn a_lossy_link_holds_some_pieces_up_and_loses_a_few() {
        let mut pieces = tokio::task::JoinSet::new();
        for _ in 0..2_000 {
            pieces.spawn(async {
                let began = now();
                (gets_through().await, began.elapsed() >= Duration::from_millis(RETRANSMIT_MS[0]))
            });
        }
        let pieces = pieces.join_all().await;
        let lost = pieces.iter().filter(|(through, _)| !through).count();
        let late = pieces.iter().filter(|(_, late)| *late).count();
        assert!((1..100).contains(&lost) && (350..650).contains(&late), "{lost}, {late}");
    }
}
