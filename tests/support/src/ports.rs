//! Ports for servers that start later, or more than once.

use tokio::net::TcpSocket;

/// Returns a local port on which nobody listens. On Linux, the kernel gives it to no other test for as long as this process runs.
///
/// A socket stays bound to the port, without listening. A server can still use the port if it sets `SO_REUSEADDR`, as all of ours do.
pub fn free_port() -> u16 {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("an option");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    let port = socket.local_addr().expect("an address").port();
    // Other systems would refuse the port to the server.
    if cfg!(target_os = "linux") {
        std::mem::forget(socket);
    }
    port
}
