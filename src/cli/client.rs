//! Creates the client for a subcommand, and follows redirects to a key's partition.

use std::time::Duration;

use ticketlock_client::{Client, ClientBuilder, Error};

use super::args::connection::{ConnectionArgs, ServerArgs, builder_for, is_forbidden};

/// Pause before the next attempt to reconnect to a server.
pub const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Bound: redirects to another partition that one subcommand follows.
const REDIRECTS_MAX: u32 = 8;
/// The delay before following each redirect after the first.
const REDIRECT_PAUSE: Duration = Duration::from_millis(200);

/// Returns a builder for a client with the endpoint and owner from the arguments.
pub fn client_builder(connection: &ConnectionArgs) -> Result<ClientBuilder, Error> {
    let owner = connection.owner.clone().unwrap_or_else(default_owner);
    Ok(builder_without_owner(&connection.server)?.owner(owner))
}

/// Returns a builder for subcommands that only need the admin socket. It ignores the access token, which could be
/// invalid.
pub fn operator_builder(connection: &ConnectionArgs) -> ClientBuilder {
    let owner = operator_name(connection);
    let builder = builder_for(&connection.server.endpoint);
    connection
        .server
        .credentials
        .apply_tls(builder.read_as_operator(true))
        .owner(owner)
}

pub fn builder_without_owner(server: &ServerArgs) -> Result<ClientBuilder, Error> {
    let builder = builder_for(&server.endpoint);
    server.credentials.apply(builder)
}

/// Connects for calls that do not need an owner.
pub async fn connect_without_owner(server: &ServerArgs) -> anyhow::Result<Client> {
    connect_to_read(server, || builder_for(&server.endpoint)).await
}

/// As [`connect_without_owner`], but `wait` limits how long to wait for slow DNS resolution.
pub async fn connect_within(server: &ServerArgs, wait: Option<Duration>) -> anyhow::Result<Client> {
    connect_to_read(server, || builder_for(&server.endpoint).wait_for_lookups(wait)).await
}

pub async fn connect(connection: &ConnectionArgs) -> anyhow::Result<Client> {
    let owner = operator_name(connection);
    let server = &connection.server;
    connect_to_read(server, || builder_for(&server.endpoint).owner(owner.clone())).await
}

/// Connects for calls that depend on the identity, so an unreadable access token is always an error.
pub async fn connect_as_identity(connection: &ConnectionArgs) -> anyhow::Result<Client> {
    let builder = builder_without_owner(&connection.server)?.owner(operator_name(connection));
    Ok(builder.read_as_operator(true).connect().await?)
}

/// Connects for queries, without the access token if its file is unreadable and the admin socket can be used instead.
/// That happens when root has run `join` on the server's host: the server's OS user cannot read the configured token,
/// but needs none, because the admin socket allows all queries.
async fn connect_to_read(server: &ServerArgs, builder: impl Fn() -> ClientBuilder) -> anyhow::Result<Client> {
    let credentials = &server.credentials;
    if credentials.token_file.as_deref().is_some_and(is_forbidden)
        && let Ok(client) = credentials.apply_tls(builder()).read_as_operator(true).connect().await
        && client.is_server_local()
        && may_read_all(&client).await
    {
        return Ok(client);
    }
    let builder = credentials.apply(builder())?.read_as_operator(true);
    Ok(builder.connect().await?)
}

async fn may_read_all(client: &Client) -> bool {
    client.freezes("").await.is_ok()
}

/// Returns `USER@HOST` for the current user.
pub fn default_owner() -> String {
    on_this_host(&user_name())
}

/// Returns the name under which an operator acts. Under sudo, the default includes the invoking user, because
/// colleagues would otherwise all be `root@HOST` and own each other's freezes and manual holds.
fn operator_name(connection: &ConnectionArgs) -> String {
    if let Some(owner) = &connection.owner {
        return owner.clone();
    }
    let user = user_name();
    match std::env::var("SUDO_USER") {
        Ok(invoker) if !invoker.is_empty() && invoker != user => on_this_host(&format!("{user}+{invoker}")),
        _ => on_this_host(&user),
    }
}

fn user_name() -> String {
    // The variable USER is not reliable: it is wrong with sudo, and missing in cron jobs and containers.
    whoami::username().unwrap_or_else(|_| format!("uid{}", rustix::process::geteuid().as_raw()))
}

fn on_this_host(user: &str) -> String {
    let owner = format!("{user}@{}", host_name());
    owner.chars().filter(|letter| !letter.is_control()).take(128).collect()
}

pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Returns true if a call was refused because its key is being moved to another partition.
pub fn is_moving(error: &Error) -> bool {
    error.reason() == "PREFIX_MOVING"
}

/// Counts how often a command has followed its key to another partition.
#[derive(Default)]
pub struct Redirects {
    followed: u32,
}

/// The partition at which a command has to try again.
pub struct Redirect {
    pub endpoints: Vec<String>,
    /// The time to wait before these servers are asked.
    pub pause: Duration,
}

impl Redirects {
    /// Returns the partition that an error refers to. Returns `None` for other errors, and after [`REDIRECTS_MAX`]
    /// redirects.
    pub fn follow(&mut self, error: &Error) -> Option<Redirect> {
        let endpoints = error.metadata("endpoints")?;
        if endpoints.is_empty() || error.reason() != "WRONG_PARTITION" || self.followed >= REDIRECTS_MAX {
            return None;
        }
        // Two partitions can redirect to each other until both have read the latest assignment, so only the first
        // redirect is followed without a delay.
        let pause = if self.followed == 0 {
            Duration::ZERO
        } else {
            REDIRECT_PAUSE
        };
        self.followed += 1;
        let endpoints = endpoints.split(',').map(str::to_owned).collect();
        Some(Redirect { endpoints, pause })
    }
}
