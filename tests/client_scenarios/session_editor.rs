//! A TCP relay that edits the `Session` messages of a server without TLS.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use prost::Message as _;
use ticketlock_proto::v1;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::session_tap::{DATA_FRAME, grpc_messages};

pub trait Editor: Send + 'static {
    fn edit(&mut self, message: &mut v1::SessionResponse);

    /// Once this is true, the relay forwards no more responses.
    fn has_ended(&self) -> bool {
        false
    }
}

pub async fn start_relay(server: SocketAddr, editor: Arc<Mutex<impl Editor>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, server, Arc::clone(&editor)));
        }
    });
    address
}

async fn relay(mut client: TcpStream, server: SocketAddr, editor: Arc<Mutex<impl Editor>>) -> io::Result<()> {
    let mut server = TcpStream::connect(server).await?;
    let (mut from_client, to_client) = client.split();
    let (from_server, mut to_server) = server.split();
    let requests = tokio::io::copy(&mut from_client, &mut to_server);
    tokio::try_join!(requests, forward_responses(from_server, to_client, &editor)).map(drop)
}

/// Forwards HTTP/2 frames until the editor has ended. It relies on the server to send small messages in one frame.
async fn forward_responses(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    editor: &Mutex<impl Editor>,
) -> io::Result<()> {
    let mut session_stream = None;
    loop {
        let mut header = [0; 9];
        from.read_exact(&mut header).await?;
        let [high, middle, low, kind, flags, stream @ ..] = header;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        from.read_exact(&mut payload).await?;
        if editor.lock().expect("no panic").has_ended() {
            return std::future::pending().await;
        }

        if kind == DATA_FRAME {
            let messages = grpc_messages::<v1::SessionResponse>(&payload);
            if messages
                .first()
                .is_some_and(|it| it.number == 1 && it.welcome.is_some())
            {
                session_stream = Some(stream);
            }
            if session_stream == Some(stream) {
                payload = edit_messages(messages, &mut *editor.lock().expect("no panic"));
            }
        }

        let [_, length @ ..] = u32::try_from(payload.len()).expect("a small frame").to_be_bytes();
        let frame = [&length[..], &[kind, flags], &stream, &payload].concat();
        to.write_all(&frame).await?;
    }
}

/// Returns the edited messages in gRPC's framing.
fn edit_messages(messages: Vec<v1::SessionResponse>, editor: &mut impl Editor) -> Vec<u8> {
    let mut payload = Vec::new();
    for mut message in messages {
        if editor.has_ended() {
            break;
        }
        editor.edit(&mut message);
        let length = u32::try_from(message.encoded_len()).expect("a small message");
        payload.push(0);
        payload.extend(length.to_be_bytes());
        payload.extend(message.encode_to_vec());
    }
    payload
}
