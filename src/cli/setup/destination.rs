//! Determines the endpoints and CA certificates for an invitation, even if the server was configured without `init`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{bail, ensure};
use ticketlock_input::pem;

use super::certificates::{self, Certificate, is_trusted};
use super::layout::{AUTHORITY, CLIENT_SETTINGS, DEFAULT_PORT, Layout};
use super::settings_file::SettingsFile;
use crate::cli::args::ServeArgs;
use crate::cli::args::setup::{InviteArgs, ServerAddress};
use crate::cli::invitation::is_endpoint;

/// A file with more certificates than this is treated as a general CA bundle, from which an invitation takes only those
/// that validate the server.
const AUTHORITIES_MAX: usize = 4;

/// The endpoints that a client connects to, and the CAs that it trusts.
pub struct Destination {
    pub endpoints: Vec<String>,
    /// Empty if the client should use its system trust store, because a public CA can change with each renewal.
    pub authorities: Vec<Certificate>,
}

pub fn find(args: &InviteArgs, layout: &Layout, server: &ServeArgs) -> anyhow::Result<Destination> {
    // These addresses can be those of a proxy, whose certificate is not on this machine.
    if !args.address.is_empty() && (args.ca.is_some() || server.tls_cert.is_none()) {
        let authorities = args.ca.as_deref().map(pem::certificates).transpose()?;
        return Ok(Destination {
            endpoints: args.address.clone(),
            authorities: authorities.unwrap_or_default(),
        });
    }

    let Some(path) = &server.tls_cert else {
        bail!(
            "the server has no TLS certificate (tls-cert is not set); run `ticketlock init NAME`, or pass the URL of \
             a TLS proxy with --address"
        );
    };
    let chain = pem::certificates(path)?;
    if let Some(problem) = pem::find_expired(path, &chain) {
        if certificates::is_from_init(&chain) && certificates::is_expiring(&chain) {
            bail!(
                "{} has expired; renew it with `ticketlock init --renew`",
                path.display()
            );
        }
        bail!(problem);
    }
    let beside = path.with_file_name(CLIENT_SETTINGS);
    let client = SettingsFile::read(&if beside.exists() {
        beside
    } else {
        layout.file(CLIENT_SETTINGS)
    })?;

    let endpoints = if args.address.is_empty() {
        find_endpoints(server, &client, &chain)
    } else {
        args.address.clone()
    };
    ensure!(
        endpoints
            .iter()
            .any(|url| certificates::is_valid_for(&chain, &host_of(url))),
        "certificate {} does not match any known server address; specify the address with --address https://HOST:PORT. \
        If that address belongs to a proxy, also pass --ca",
        path.display()
    );
    let authorities = find_authorities(args, &client, path, &chain)?;
    Ok(Destination { endpoints, authorities })
}

fn find_endpoints(server: &ServeArgs, client: &SettingsFile, chain: &[Certificate]) -> Vec<String> {
    let port = server.listen.first().map_or(DEFAULT_PORT, |address| address.port);
    let hosts = certificates::hosts(chain).into_iter();
    let certified: Vec<String> = hosts.map(|host| ServerAddress { host, port: None }.url(port)).collect();
    let mut endpoints = match &server.advertise {
        Some(url) => vec![url.trim_end_matches('/').to_owned()],
        None => certified.clone(),
    };

    // Prefer the endpoints in this host's `client.toml`, which include the standbys, unless they are only loopback
    // shortcuts to this server.
    let is_shortcut = server.advertise.is_none() && client.endpoints().iter().all(|url| is_loopback(url));
    if client.names_any(&endpoints) && !is_shortcut {
        endpoints = client.endpoints();
    }
    // Add the certificate's other hosts only if `init` issued it, because other certificates can also name unrelated
    // servers.
    if certificates::is_from_init(chain) {
        for url in certified {
            if endpoints.iter().all(|known| host_of(known) != host_of(&url)) {
                endpoints.push(url);
            }
        }
    }

    // Drop loopback URLs unless there are no others, because on the client's host they would reach a different server.
    let is_local = endpoints.iter().all(|url| is_loopback(url));
    endpoints.retain(|url| is_endpoint(url) && (is_local || !is_loopback(url)));
    endpoints
}

fn find_authorities(
    args: &InviteArgs,
    client: &SettingsFile,
    path: &Path,
    chain: &[Certificate],
) -> anyhow::Result<Vec<Certificate>> {
    let mut candidates = Vec::new();
    if let Some(file) = &args.ca {
        candidates.push(pem::certificates(file)?);
    } else {
        let files = [
            Some(path.with_file_name(AUTHORITY)),
            client.get_path("ca")?.map(PathBuf::from),
        ];
        candidates.extend(files.iter().flatten().filter_map(|file| pem::certificates(file).ok()));
        candidates.push(
            chain
                .iter()
                .filter(|one| certificates::is_self_signed(one))
                .cloned()
                .collect(),
        );
    }

    if let Some(mut found) = candidates.into_iter().find(|candidate| is_trusted(chain, candidate)) {
        if found.len() > AUTHORITIES_MAX {
            found.retain(|one| is_trusted(chain, std::slice::from_ref(one)));
        }
        return Ok(found);
    }
    ensure!(
        args.ca.is_none() && certificates::is_trusted_by_system(chain),
        "clients would not trust certificate {}; use --ca FILE to specify the CA that signed it. The certificate must \
         allow serverAuth and, unless it is self-signed, have CA:FALSE",
        path.display()
    );
    Ok(Vec::new())
}

fn host_of(url: &str) -> String {
    url.parse::<ServerAddress>()
        .map(|address| address.host)
        .unwrap_or_default()
}

fn is_loopback(url: &str) -> bool {
    let host = host_of(url);
    host.rsplit('.').next() == Some("localhost") || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}
