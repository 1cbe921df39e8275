//! A TCP relay that limits the bandwidth of responses, as a slow link to a database does.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

use crate::wait::outlast;

/// Relays connections to a port on the loopback address, for as long as the test runs.
pub struct SlowLink {
    pub port: u16,
    bytes_per_second: Arc<AtomicU32>,
}

impl SlowLink {
    /// Starts a relay to `target` that gives each connection `bytes_per_second`.
    #[must_use]
    pub fn start(target: u16, bytes_per_second: u32) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let port = listener.local_addr().expect("an address").port();
        let bytes_per_second = Arc::new(AtomicU32::new(bytes_per_second));
        let rate = Arc::clone(&bytes_per_second);
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let rate = Arc::clone(&rate);
                thread::spawn(move || relay(&client, target, &rate));
            }
        });
        Self { port, bytes_per_second }
    }

    pub fn remove_limit(&self) {
        self.bytes_per_second.store(u32::MAX, Ordering::Relaxed);
    }
}

fn relay(client: &TcpStream, target: u16, rate: &AtomicU32) -> io::Result<()> {
    let server = TcpStream::connect(("127.0.0.1", target))?;
    thread::scope(|scope| {
        scope.spawn(|| copy(client, &server, &AtomicU32::new(u32::MAX)));
        copy(&server, client, rate)
    })
}

/// Copies until either side fails or closes, and then closes both.
fn copy(mut source: &TcpStream, mut sink: &TcpStream, rate: &AtomicU32) -> io::Result<()> {
    sink.set_nodelay(true)?;
    let mut buffer = [0; 16 * 1024];
    while let Ok(count @ 1..) = source.read(&mut buffer) {
        if sink.write_all(buffer.split_at(count).0).is_err() {
            break;
        }
        outlast(Duration::from_secs(count as u64) / rate.load(Ordering::Relaxed));
    }
    source.shutdown(Shutdown::Both).and(sink.shutdown(Shutdown::Both))
}
