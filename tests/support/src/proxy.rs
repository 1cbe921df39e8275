//! A TCP proxy that breaks connections like a network.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

/// The state of all connections through a proxy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    Open,
    /// Ends existing and new connections with a reset.
    Reset,
    /// Keeps everything that clients send until the link is open again.
    NoRequests,
    /// Keeps everything that the server sends until the link is open again.
    NoResponses,
    /// Delivers everything two seconds later.
    Slow,
    /// Existing connections stay open, but deliver nothing any more. New connections work.
    Forgotten,
}

/// A running proxy. It closes its connections when this is dropped.
pub struct Proxy {
    pub address: SocketAddr,
    pub link: watch::Sender<Link>,
    shared: Arc<Shared>,
}

/// The state that a proxy shares with its connections.
#[derive(Default)]
struct Shared {
    cut: Notify,
    request_bytes: AtomicUsize,
    accepted_at: Mutex<Vec<Instant>>,
    ended_connections: AtomicUsize,
}

/// Starts a proxy for the server. Returns its address, and the control of its connections.
pub async fn start_proxy(server: SocketAddr) -> (SocketAddr, watch::Sender<Link>) {
    let proxy = Proxy::start(server).await;
    (proxy.address, proxy.link)
}

impl Proxy {
    pub async fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let (link, states) = watch::channel(Link::Open);
        let shared = Arc::<Shared>::default();
        tokio::spawn(accept(listener, server, states, Arc::clone(&shared)));
        Self { address, link, shared }
    }

    /// Ends the existing connections with a reset. New connections work.
    pub fn cut(&self) {
        self.shared.cut.notify_waiters();
    }

    /// Returns the number of connections that clients have opened.
    pub fn accepted_connections(&self) -> usize {
        self.accepted_at().len()
    }

    /// Returns the times at which clients have opened connections, in order.
    pub fn accepted_at(&self) -> Vec<Instant> {
        self.shared.accepted_at.lock().expect("no panic").clone()
    }

    /// Returns the number of connections that were closed or broken.
    pub fn ended_connections(&self) -> usize {
        self.shared.ended_connections.load(Ordering::Relaxed)
    }

    /// Returns the number of bytes that the clients have sent.
    pub fn request_bytes(&self) -> usize {
        self.shared.request_bytes.load(Ordering::Relaxed)
    }
}

async fn accept(listener: TcpListener, server: SocketAddr, link: watch::Receiver<Link>, shared: Arc<Shared>) {
    while let Ok((near, _)) = listener.accept().await {
        shared.accepted_at.lock().expect("no panic").push(Instant::now());
        let (mut link, shared) = (link.clone(), Arc::clone(&shared));
        if *link.borrow() == Link::Forgotten {
            let (open, receiver) = watch::channel(Link::Open);
            std::mem::forget(open);
            link = receiver;
        }
        tokio::spawn(async move {
            // An error means that a side has closed the connection.
            connect(near, server, link, &shared).await.unwrap_or_default();
            shared.ended_connections.fetch_add(1, Ordering::Relaxed);
        });
    }
}

async fn connect(
    mut near: TcpStream,
    server: SocketAddr,
    link: watch::Receiver<Link>,
    shared: &Shared,
) -> io::Result<()> {
    let cut = shared.cut.notified();
    let mut far = TcpStream::connect(server).await?;
    for stream in [&near, &far] {
        stream.set_nodelay(true)?;
        stream.set_zero_linger()?;
    }
    let ((requests, to_client), (responses, to_server)) = (near.split(), far.split());
    let mut reset = link.clone();
    tokio::select! {
        biased;
        () = cut => Ok(()),
        _ = reset.wait_for(|link| *link == Link::Reset) => Ok(()),
        result = forward(requests, to_server, link.clone(), Link::NoRequests, Some(&shared.request_bytes)) => result,
        result = forward(responses, to_client, link, Link::NoResponses, None) => result,
    }
}

/// Forwards one direction, unless the link has the state `cut`.
async fn forward(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    mut link: watch::Receiver<Link>,
    cut: Link,
    bytes: Option<&AtomicUsize>,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        let mut count = read(&mut from, &mut buffer, bytes).await?;
        if count == 0 {
            return Ok(());
        }
        // A heartbeat that is held back must not keep later messages from being counted.
        let read_ahead = async {
            while let Some(free) = buffer.get_mut(count..)
                && let Ok(more @ 1..) = read(&mut from, free, bytes).await
            {
                count += more;
            }
            pending().await
        };
        let state = tokio::select! {
            biased;
            open = link.wait_for(|link| ![cut, Link::Forgotten].contains(link)) => *open.map_err(io::Error::other)?,
            never = read_ahead => never,
        };
        if state == Link::Slow {
            let _ = timeout(Duration::from_secs(2), pending::<()>()).await;
        }
        to.write_all(buffer.get(..count).unwrap_or_default()).await?;
    }
}

/// Reads once, and adds the length to `bytes`.
async fn read(from: &mut ReadHalf<'_>, buffer: &mut [u8], bytes: Option<&AtomicUsize>) -> io::Result<usize> {
    let count = from.read(buffer).await?;
    if let Some(bytes) = bytes {
        bytes.fetch_add(count, Ordering::Relaxed);
    }
    Ok(count)
}
