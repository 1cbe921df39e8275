//! Downloads an issuer's keys over HTTPS, through the proxy in `HTTPS_PROXY` if there is one. Follows no redirects.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{AUTHORIZATION, HOST, USER_AGENT};
use http::{Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::dns::Name;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use serde::Deserialize;
use ticketlock_input::lookup::HostName;
use ticketlock_input::trust::ServerTrust;
use ticketlock_input::{pem, read_text};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tower::{ServiceExt as _, service_fn};

use super::issuers::{Issuer, https_url};
use super::keys::KeySet;
use crate::system::clock::unix_seconds;

const RESPONSE_BYTES_MAX: usize = 256 * 1024;

type FetchError = Box<dyn Error + Send + Sync>;

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: String,
}

pub(in crate::access) async fn fetch_keys(issuer: Arc<Issuer>) -> Result<KeySet, String> {
    try_fetch(issuer).await.map_err(|error| describe(&*error))
}

async fn try_fetch(issuer: Arc<Issuer>) -> Result<KeySet, FetchError> {
    let files = Arc::clone(&issuer);
    let (tls, token) = tokio::task::spawn_blocking(move || read_files(&files)).await??;
    let document = match &issuer.keys_url {
        Some(url) => get(url, &tls, token.as_deref()).await?,
        None => get(&discover(&issuer.url, &tls).await?, &tls, None).await?,
    };
    Ok(KeySet::parse(&document, unix_seconds())?)
}

/// Reads the trusted CAs and the bearer token. Kubernetes replaces both files, so each fetch reads them again.
#[expect(deprecated, reason = "the alternative, aws-lc-rs, needs more build tools")]
fn read_files(issuer: &Issuer) -> Result<(TlsConnector, Option<String>), FetchError> {
    let provider = rustls::crypto::ring::default_provider();
    let mut trust = ServerTrust::new(&provider);
    match &issuer.ca_file {
        Some(path) => {
            for certificate in pem::certificates(path)? {
                trust.add_configured(certificate)?;
            }
        }
        None => trust.add_system_roots(rustls_native_certs::load_native_certs().certs),
    }
    let config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(trust))
        .with_no_client_auth();

    let token = issuer.token_file.as_deref().map(read_text).transpose()?;
    Ok((Arc::new(config).into(), token))
}

/// Returns the URL of the keys, from the issuer's OIDC discovery document.
async fn discover(issuer: &str, tls: &TlsConnector) -> Result<Uri, FetchError> {
    let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
    let document = get(&url.parse()?, tls, None).await?;
    let discovery: Discovery =
        serde_json::from_slice(&document).map_err(|_| format!("{url} is not an OIDC discovery document"))?;
    if discovery.issuer != issuer {
        return Err(format!("{url} describes another issuer; url must equal its `issuer` field").into());
    }
    https_url(&discovery.jwks_uri).ok_or_else(|| format!("the jwks_uri in {url} is not an https:// URL").into())
}

async fn get(url: &Uri, tls: &TlsConnector, token: Option<&str>) -> Result<Bytes, String> {
    let response = try_get(url, tls, token).await;
    response.map_err(|error| format!("GET {url}: {}", describe(&*error)))
}

async fn try_get(url: &Uri, tls: &TlsConnector, token: Option<&str>) -> Result<Bytes, FetchError> {
    let authority = url.authority().ok_or("the URL has no host")?;
    let mut request = Request::get(url.path_and_query().map_or("/", |path| path.as_str()))
        .header(HOST, authority.as_str())
        .header(USER_AGENT, concat!("ticketlock/", env!("CARGO_PKG_VERSION")));
    if let Some(token) = token {
        request = request.header(AUTHORIZATION, format!("Bearer {}", token.trim()));
    }
    let request = request.body(Empty::<Bytes>::new())?;

    let name = ServerName::try_from(authority.host().trim_matches(['[', ']']).to_owned())?;
    let stream = tls.connect(name, connect(url).await?).await?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let exchange = async move {
        let response = sender.send_request(request).await?;
        if response.status() != StatusCode::OK {
            return Err(format!("HTTP status {}", response.status()).into());
        }
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
        Ok(body.collect().await?.to_bytes())
    };
    // The connection closes when the exchange drops `sender`, and its errors also fail the exchange.
    tokio::join!(exchange, connection).0
}

async fn connect(url: &Uri) -> Result<TcpStream, FetchError> {
    let mut direct = HttpConnector::new_with_resolver(service_fn(resolve));
    direct.enforce_http(false);
    let Some(proxy) = Matcher::from_env().intercept(url) else {
        return Ok(direct.oneshot(url.clone()).await?.into_inner());
    };

    // The tunnel uses plain TCP, which would expose the password of a proxy that expects TLS.
    if proxy.uri().scheme_str() != Some("http") {
        return Err("the proxy in HTTPS_PROXY must have an http:// URL; change it, or add the host to NO_PROXY".into());
    }

    let mut tunnel = Tunnel::new(proxy.uri().clone(), direct);
    if let Some(login) = proxy.basic_auth() {
        tunnel = tunnel.with_auth(login.clone());
    }
    let opened = tunnel.oneshot(url.clone()).await;
    let stream = opened.map_err(|error| format!("through the proxy: {}", describe(&error)))?;
    Ok(stream.into_inner())
}

/// Unlike the default resolver, this does not delay the server's exit while DNS is unresponsive.
async fn resolve(name: Name) -> Result<std::vec::IntoIter<SocketAddr>, FetchError> {
    let lookup = HostName::of(name.as_str()).ok_or("not a hostname")?.look_up();
    lookup.finished().await;
    // The connector sets the port.
    let addresses = lookup.result()?.into_iter().map(|address| SocketAddr::new(address, 0));
    Ok(Vec::from_iter(addresses).into_iter())
}

fn describe(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    Vec::from_iter(causes.map(ToString::to_string)).join(": ")
}
