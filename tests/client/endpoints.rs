//! Goal: the client connects to the port that its endpoint means.

use std::io::ErrorKind;
use std::sync::{Arc, Mutex};

use ticketlock_client::platform::Dial;
use ticketlock_client::{Client, Error};

/// Returns the address that the client asks for, or `None` if it refuses the endpoint. No connection is opened.
async fn dialed_address(endpoint: &str) -> Option<String> {
    let dialed = Arc::new(Mutex::new(None));
    let recorded = Arc::clone(&dialed);
    let dial: Dial = Arc::new(move |host, port| {
        *recorded.lock().expect("no panic") = Some(format!("{host}:{port}"));
        Box::pin(async { Err(ErrorKind::ConnectionRefused.into()) })
    });
    let result = Client::builder().endpoint(endpoint).dial(dial).connect().await;
    let address = dialed.lock().expect("no panic").take();
    assert_eq!(
        address.is_none(),
        matches!(result, Err(Error::Argument(_))),
        "{result:?}"
    );
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn only_https_has_a_default_port() {
    for (endpoint, address) in [
        ("https://locks.test", Some("locks.test:443")),
        ("https://locks.test/", Some("locks.test:443")),
        ("https://ann:secret@locks.test", Some("locks.test:443")),
        ("https://[::1]", Some("[::1]:443")),
        ("https://[::1]:8476", Some("[::1]:8476")),
        ("https://locks.test:8476/", Some("locks.test:8476")),
        ("https://locks.test:port", None),
        ("https://locks.test:", None),
        ("https://", None),
        ("http://locks.test", None),
        ("locks.test", None),
    ] {
        assert_eq!(dialed_address(endpoint).await.as_deref(), address, "{endpoint}");
    }
}
