//! The connections to MySQL or MariaDB, which are replaced after a failover.

use std::sync::{Arc, Mutex, PoisonError};

use mysql_async::{Opts, OptsBuilder, Pool, PoolConstraints, PoolOpts, SslOpts};

use super::connection::RESPONSE_TIMEOUT;
use crate::config_error::ConfigError;
use crate::stores_config::{SqlConfig, host_and_port};

/// The default size of the pool. All processes share the 151 connections that a server accepts by default.
const CONNECTIONS_MAX: usize = 8;

const SESSION: [&str; 2] = [
    "set autocommit = 1, innodb_lock_wait_timeout = 1",
    "set session transaction isolation level read committed",
];
/// Lets a node of a Galera cluster apply the changes of the others before it reads or writes.
const GALERA_SESSION: &str = "set wsrep_sync_wait = 7";

pub(super) struct ReplaceablePool {
    current: Mutex<Arc<Pool>>,
    /// `None` if the pool belongs to the application.
    options: Option<Opts>,
}

impl ReplaceablePool {
    pub fn of_application(pool: Pool) -> Self {
        Self {
            current: Mutex::new(Arc::new(pool)),
            options: None,
        }
    }

    pub fn new(options: OptsBuilder, has_galera: bool) -> Self {
        let mut setup = SESSION.to_vec();
        if has_galera {
            setup.push(GALERA_SESSION);
        }
        let options = Opts::from(options.setup(setup));
        Self {
            current: Mutex::new(Arc::new(Pool::new(options.clone()))),
            options: Some(options),
        }
    }

    pub fn current(&self) -> Arc<Pool> {
        Arc::clone(&self.current.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Gives up all connections of a pool, because they lead to the same server as the one that has failed.
    pub fn replace(&self, failed: &Arc<Pool>) {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(options) = &self.options
            && Arc::ptr_eq(&current, failed)
        {
            *current = Arc::new(Pool::new(options.clone()));
        }
    }
}

/// Returns the address without its parameters, and the options for connections.
pub(super) fn options(config: &SqlConfig) -> Result<(&str, OptsBuilder), ConfigError> {
    let address = config.addr.as_deref().unwrap_or("127.0.0.1");
    let (address, parameters) = address.split_once('?').unwrap_or((address, ""));
    let options = if address.starts_with('/') {
        OptsBuilder::default().socket(Some(address))
    } else {
        let (host, port) = host_and_port("mysql", address, 3306)?;
        OptsBuilder::default()
            .ip_or_hostname(host)
            .tcp_port(port)
            .prefer_socket(false)
    };
    let invalid = |problem| ConfigError::field("mysql.addr", problem);
    let mut size = CONNECTIONS_MAX;
    let mut checks_name = true;
    for parameter in parameters.split_terminator('&') {
        match parameter.split_once('=') {
            Some(("pool_max", number)) => size = number.parse::<u16>().map_or(0, usize::from),
            Some(("ssl-mode", "VERIFY_CA")) => checks_name = false,
            _ => {
                return Err(invalid(
                    "the only parameters are pool_max=NUMBER and ssl-mode=VERIFY_CA; the field tls enables TLS",
                ));
            }
        }
    }
    let size = match PoolConstraints::new(size, size) {
        Some(constraints) if size > 0 => constraints,
        _ => return Err(invalid("pool_max must be a number from 1 to 65535")),
    };
    let options = options
        .user(Some(config.user.as_deref().unwrap_or("root")))
        .pass(config.password.read("mysql")?)
        .db_name(Some(&config.database))
        .tcp_keepalive(Some(RESPONSE_TIMEOUT * 4))
        // Resetting a session costs two round trips, and is not necessary because this store does not change its settings.
        .pool_opts(PoolOpts::default().with_reset_connection(false).with_constraints(size))
        .ssl_opts(ssl_options(config, checks_name)?);
    Ok((address, options))
}

/// Returns the settings for TLS, or `None` for a connection without encryption. Without `checks_name`, the certificate of the server
/// only has to be signed by the configured authority.
fn ssl_options(config: &SqlConfig, checks_name: bool) -> Result<Option<SslOpts>, ConfigError> {
    let authorities = match &config.tls {
        Some(tls) => super::connection::prepare_tls("mysql", tls)?,
        None => None,
    };
    let Some(authorities) = authorities else {
        if checks_name {
            return Ok(config.tls.is_some().then(SslOpts::default));
        }
        // Everybody can get a certificate of a public authority for some name.
        let problem = "ssl-mode=VERIFY_CA needs the authority of the server, such as ca.pem in its data directory";
        return Err(ConfigError::field("mysql.tls.ca_file", problem));
    };
    let ssl = SslOpts::default()
        .with_root_certs(vec![authorities.into()])
        .with_disable_built_in_roots(true);
    // mysql_async recognises a wrong name by the word "NotValidForName" in the error, which rustls does not print. But rustls
    // prints the expected name, in this error only, and after it has verified the chain.
    let name = (!checks_name).then_some("NotValidForName.invalid");
    Ok(Some(
        ssl.with_danger_skip_domain_validation(!checks_name)
            .with_danger_tls_hostname_override(name),
    ))
}
