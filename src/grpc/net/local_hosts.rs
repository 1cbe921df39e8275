//! Protects an unauthenticated loopback server from DNS rebinding.
//!
//! A web page can make its own hostname resolve to 127.0.0.1. Its requests are then same-origin, and only `Host`
//! reveals them. HTTP/2 needs no check, because browsers do not use it without TLS.

use std::net::IpAddr;

use http::header::HOST;
use http::uri::Authority;
use http::{Request, Uri, Version};

use crate::status::{ApiError, ErrorReason};

/// The names under which local clients may reach the server.
pub(in crate::grpc) struct LocalHosts {
    advertised: Option<String>,
}

impl LocalHosts {
    pub(in crate::grpc) fn new(advertised_url: Option<&str>) -> Self {
        let url = advertised_url.and_then(|url| url.parse::<Uri>().ok());
        Self {
            advertised: url.as_ref().and_then(Uri::host).map(normalize),
        }
    }

    /// Returns the failure for an HTTP/1 request to another name. Ignores `X-Forwarded-Host`, which the page can set.
    pub(in crate::grpc) fn check<B>(&self, request: &Request<B>) -> Option<ApiError> {
        let mut hosts = request.headers().get_all(HOST).into_iter();
        if request.version() >= Version::HTTP_2 || hosts.all(|host| self.allows(host.as_bytes())) {
            return None;
        }
        let text = "the Host header is not allowed: without TLS or an access file, a server on loopback accepts only \
                    localhost, NAME.localhost, IP addresses and its advertised name. To allow a local proxy's name, start the server \
                    with --advertise http://NAME:PORT";
        Some(ApiError::new(ErrorReason::PermissionDenied, text))
    }

    fn allows(&self, header: &[u8]) -> bool {
        let Ok(authority) = Authority::try_from(header) else {
            return header.is_empty();
        };
        let name = normalize(authority.host());
        let is_address = name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        // RFC 6761 reserves these names for loopback, so nobody can register one.
        let is_localhost = name == "localhost" || name.ends_with(".localhost");
        is_address || is_localhost || self.advertised.as_ref() == Some(&name)
    }
}

fn normalize(host: &str) -> String {
    host.trim_end_matches('.').to_ascii_lowercase()
}
