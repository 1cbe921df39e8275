//! Goal: the recipes keep their guarantees on every store. The same test cases run on real servers: Redis, MariaDB, PostgreSQL,
//! etcd and Ticketlock. Each test is named `STORE::CASE`.
//!
//! This program has its own `main`, because some test cases start it again as a process that competes for a lock.

#![expect(clippy::expect_used, reason = "tests")]

mod competition;
mod connections;
mod credentials;
mod faults;
mod guarantees;
mod settings;

use std::process::ExitCode;
use std::sync::{Arc, OnceLock};

use libtest_mimic::{Arguments, Trial};
use test_support::databases::DatabaseKind;
use test_support::store_fixture::{BoxFuture, STORES, StoreFixture};
use tokio::runtime::Runtime;

/// A test case that shares the running store with other test cases.
type SharedStoreCase = fn(Arc<StoreFixture>) -> BoxFuture<()>;
/// A test case that starts its own server, because it stops, fills or reconfigures it.
type OwnServerCase = fn(DatabaseKind) -> BoxFuture<()>;

macro_rules! cases {
    ($($module:ident::$name:ident),* $(,)?) => {
        [$((stringify!($name), |argument| Box::pin($module::$name(argument)) as BoxFuture<()>)),*]
    };
}

const CASES_FOR_ALL_STORES: &[(&str, SharedStoreCase)] = &cases![
    guarantees::a_lock_expires_with_its_lease,
    guarantees::a_late_unlock_releases_nobody_elses_lock,
    guarantees::a_lock_is_renewed_until_it_is_released,
    guarantees::blocked_workers_lose_no_lock,
    guarantees::a_cancelled_wait_leaves_nothing_behind,
    guarantees::an_owner_can_lock_again,
    guarantees::a_cancelled_call_does_not_release_the_next_one,
    guarantees::a_leader_is_elected_and_observed,
    guarantees::errors_name_the_invalid_value,
    guarantees::server_features_are_refused_by_databases,
];

/// Test cases for the stores that several processes can use.
const CASES_WITH_PROCESSES: &[(&str, SharedStoreCase)] = &cases![
    competition::two_processes_compete,
    competition::the_clocks_of_clients_do_not_matter,
    guarantees::the_same_program_runs_on_every_store,
];

const CASES_WITH_CONNECTIONS: &[(&str, SharedStoreCase)] =
    &cases![connections::a_connection_of_the_application_is_used];
const CASES_WITH_TABLES: &[(&str, SharedStoreCase)] = &cases![connections::expired_rows_are_deleted];

const CASES_WITH_NOTIFICATIONS: &[(&str, SharedStoreCase)] = &cases![connections::a_release_wakes_a_waiting_client];

/// Test cases for the stores that the Python program supports.
const CASES_WITH_PYTHON: &[(&str, SharedStoreCase)] = &cases![competition::a_python_program_competes];

const CASES_WITH_OWN_SERVER: &[(&str, OwnServerCase)] = &cases![
    faults::locks_survive_a_pause_and_a_crash,
    faults::a_wrong_password_is_refused_and_not_printed,
    faults::a_full_store_refuses_only_new_locks,
    faults::connections_are_encrypted,
    credentials::the_password_can_be_rotated,
    credentials::a_password_from_a_pipe_is_read_once,
    credentials::the_ca_can_be_rotated,
];

/// Returns the test cases with their own server that only concern one database.
fn cases_of(kind: DatabaseKind) -> &'static [(&'static str, OwnServerCase)] {
    match kind {
        DatabaseKind::Redis => &cases![
            settings::eviction_is_reported,
            settings::the_documented_permissions_suffice
        ],
        DatabaseKind::MySql => &cases![
            settings::a_migration_keeps_the_locks,
            settings::connections_are_limited,
            settings::a_certificate_without_names_can_be_used
        ],
        DatabaseKind::Postgres => &cases![
            settings::a_remote_host_needs_tls,
            settings::users_can_share_a_schema,
            settings::commits_are_synchronous
        ],
        DatabaseKind::Etcd => &cases![
            settings::an_ordinary_user_finds_a_member,
            credentials::an_etcd_client_certificate_can_be_rotated
        ],
    }
}

fn runtime() -> Runtime {
    Runtime::new().expect("a runtime")
}

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    if arguments.next().as_deref() == Some("compete") {
        runtime().block_on(competition::compete(arguments));
        return ExitCode::SUCCESS;
    }
    // The first test of a store starts it. All stores are stopped when this variable is dropped at the end of the function.
    let fixtures: [Arc<OnceLock<Arc<StoreFixture>>>; STORES.len()] = Default::default();
    let mut tests = Vec::new();
    for ((store, kind), fixture) in STORES.into_iter().zip(&fixtures) {
        let cases = [
            (CASES_FOR_ALL_STORES, true),
            (CASES_WITH_PROCESSES, !["memory", "file"].contains(&store)),
            (CASES_WITH_CONNECTIONS, kind.is_some()),
            (CASES_WITH_TABLES, ["mysql", "postgres"].contains(&store)),
            (CASES_WITH_NOTIFICATIONS, ["redis", "postgres"].contains(&store)),
            (CASES_WITH_PYTHON, ["redis", "postgres"].contains(&store)),
        ];
        for (name, case) in cases
            .into_iter()
            .filter(|(_, is_used)| *is_used)
            .flat_map(|(cases, _)| cases)
        {
            let fixture = Arc::clone(fixture);
            tests.push(Trial::test(format!("{store}::{name}"), move || {
                let fixture = fixture.get_or_init(|| Arc::new(StoreFixture::start(store, kind)));
                fixture.runtime.block_on(case(Arc::clone(fixture)));
                Ok(())
            }));
        }
        let Some(kind) = kind else { continue };
        for (name, case) in CASES_WITH_OWN_SERVER.iter().chain(cases_of(kind)) {
            tests.push(Trial::test(format!("{store}::{name}"), move || {
                runtime().block_on(case(kind));
                Ok(())
            }));
        }
    }
    let mut arguments = Arguments::from_args();
    // Use more threads than cores, because most test cases wait for a lease or a server.
    arguments.test_threads.get_or_insert(8);
    libtest_mimic::run(&arguments, tests).exit_code()
}
