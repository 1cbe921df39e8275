//! The response to `GetServerInfo`.

use std::collections::HashMap;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;

use ticketlock_proto::v1;

use crate::config::limits::{LimitValue, Limits};
use crate::grpc::convert::responses;
use crate::service::Service;
use crate::store::roster::{Roster, ServerState, ServerStatus};

/// Returns information about the server. `admin_socket` is the path for operators, if the client may know it.
#[must_use]
pub fn server_info(service: &Service, admin_socket: Option<&Path>) -> v1::GetServerInfoResponse {
    let uptime = service.clock().uptime();
    let store = service.store();
    let may_know_reasons = false;
    let active_server = service.active_server_if_standby();

    v1::GetServerInfoResponse {
        active: active_server.is_none(),
        active_server: active_server.as_deref().unwrap_or_default().to_owned(),
        active_for: service.active_for().map(responses::proto_duration),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        store_id: service.store_id().to_vec(),
        store: store.info().name.to_owned(),
        durability: store.status().durability.to_owned(),
        shards: service.shards().get(),
        uptime: Some(responses::proto_duration(uptime)),
        limits: limits(&service.limits()),
        admin_socket: admin_socket.map(|path| path.display().to_string()).unwrap_or_default(),
        paused_for: service.paused_for().map(responses::proto_duration),
        warnings: responses::warnings(service.warnings(), may_know_reasons),
        knows_reservations: true,
        servers: Vec::from_iter(service.own_status().map(|own| v1::ServerStatus {
            host: String::new(),
            ..server_status(own)
        })),
        knows_servers: false,
        boot_id: service.boot_id().to_vec(),
        partition: store
            .info()
            .partition()
            .map(|partition| partition.name().to_owned())
            .unwrap_or_default(),
    }
}

/// Adds all servers of the store to `info`. Their hostnames are not for anonymous clients on the network.
pub(super) fn list_servers(service: &Service, info: &mut v1::GetServerInfoResponse) {
    let servers = service.own_status().into_iter().chain(service.other_servers());
    info.servers = servers.map(server_status).collect();
    info.knows_servers = service.roster().is_some_and(Roster::is_known);
}

fn server_status(status: ServerStatus) -> v1::ServerStatus {
    let state = match status.state {
        ServerState::Active => v1::ServerState::Active,
        ServerState::Standby => v1::ServerState::Standby,
        ServerState::Loading => v1::ServerState::Loading,
        ServerState::NotReady => v1::ServerState::NotReady,
        ServerState::Stopped => v1::ServerState::Stopped,
        ServerState::Missing => v1::ServerState::Missing,
        ServerState::Unknown => v1::ServerState::Unspecified,
    };
    v1::ServerStatus {
        address: status.address,
        host: status.host,
        version: status.version,
        state: state.into(),
        report_age: status.report_age.map(responses::proto_duration),
    }
}

/// Returns true if the client's IP address belongs to this host. A local operator has such a non-loopback address when
/// connecting through the hostname in the server's certificate.
pub(in crate::grpc) fn is_own_address(client: &str) -> bool {
    let Ok(client) = client.parse::<SocketAddr>() else {
        return false;
    };
    let ip = client.ip().to_canonical();
    let Ok(socket) = UdpSocket::bind(if ip.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }) else {
        return false;
    };
    // Connecting a UDP socket sends nothing, but makes the kernel choose a source address. If the destination is a
    // local address, the kernel chooses that same address.
    if socket.connect((ip, client.port())).is_err() {
        return false;
    }
    socket.local_addr().is_ok_and(|source| source.ip() == ip)
}

/// Returns all limits by name. Durations are in milliseconds, sizes in bytes.
fn limits(limits: &Limits) -> HashMap<String, u64> {
    let named = Limits::DESCRIPTIONS.iter().filter_map(|(name, _)| {
        let value = limits.get(name)?;
        let unit = if matches!(value, LimitValue::Time(_)) {
            "_ms"
        } else {
            ""
        };
        Some((format!("{name}{unit}"), value.number()))
    });
    named.collect()
}
