//! Answers a client that sends plain HTTP to a port with TLS, such as a browser or curl with an address without scheme.
//!
//! The answer is no redirect, because a script would follow it, and keep sending its access token without encryption.

use std::io;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::connection::TrackedIo;

/// The number of bytes that tell the protocols apart.
pub(super) const START_BYTES: usize = 3;
/// At most this much of a refused request is read.
const REQUEST_BYTES_MAX: u64 = 1024 * 1024;
const ADVICE: &str = "This Ticketlock port requires TLS: use https:// instead of http://\n";

/// True if a connection begins with a method of HTTP/1.
///
/// HTTP/2, which begins with `PRI`, is left to fail in the handshake. If the server spoke it, gRPC libraries would
/// consider the connection ready, and send their access tokens.
pub(super) fn is_request(start: [u8; START_BYTES]) -> bool {
    start.iter().all(u8::is_ascii_uppercase) && start != *b"PRI"
}

/// Sends the answer, and waits until the client closes the connection. The caller has to limit the time.
pub(super) async fn refuse(mut io: TrackedIo) -> io::Result<()> {
    // Some tools, such as wget, only show the status line of an error.
    let response = format!(
        "HTTP/1.1 400 Bad Request (use https)\r\n\
         content-type: text/plain\r\n\
         content-length: {}\r\n\
         connection: close\r\n\r\n{ADVICE}",
        ADVICE.len()
    );
    io.write_all(response.as_bytes()).await?;
    io.shutdown().await?;

    // Closing a socket with unread data resets the connection, and the client could lose the answer.
    tokio::io::copy(&mut io.take(REQUEST_BYTES_MAX), &mut tokio::io::sink()).await?;
    Ok(())
}
