//! The tests that need databases, an object store, `strace` or root.
//!
//! Some of them pause or kill clients at the worst possible time: guarded data remains correct, and unguarded data does not.
//!
//! The test program also contains the clients: its first argument selects which client it runs. Therefore it has its
//! own `main` function.

#![expect(clippy::expect_used, reason = "tests")]

mod azure;
mod counter;
mod killed;
mod object;
mod paused;
mod servers;
mod sql;
mod users;
mod worker;

use std::process::ExitCode;

use counter::CounterLocation;
use libtest_mimic::{Arguments, Trial};
use servers::Azurite;
use test_support::databases::{Database, DatabaseKind};
use tokio::runtime::Runtime;

fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    match arguments.next().as_deref() {
        Some("worker") => {
            runtime().block_on(worker::work(arguments));
            ExitCode::SUCCESS
        }
        Some("write") => killed::write(arguments),
        Some("other-user") => {
            users::write(arguments.next().expect("a path").as_ref(), 2, b"of another user");
            ExitCode::SUCCESS
        }
        _ => libtest_mimic::run(&Arguments::from_args(), tests()).exit_code(),
    }
}

/// Declares a test that runs an asynchronous function, and has its name.
macro_rules! trial {
    ($module:ident::$name:ident) => {
        Trial::test(stringify!($name), || {
            runtime().block_on($module::$name());
            Ok(())
        })
    };
}

fn tests() -> Vec<Trial> {
    vec![
        trial!(object::conditional_writes_are_atomic),
        trial!(object::objects_reject_older_tokens),
        trial!(object::store_without_conditional_writes_is_detected),
        trial!(object::store_can_be_checked_concurrently),
        trial!(sql::sqlite_rejects_older_tokens),
        trial!(sql::null_is_not_a_missing_row),
        trial!(sql::mysql_rejects_older_tokens),
        Trial::test("users_can_share_a_file", || {
            users::users_can_share_a_file();
            Ok(())
        }),
        Trial::test("file_rejects_paused_writer", || {
            let folder = tempfile::tempdir()?;
            runtime().block_on(paused::check_paused_writer(|name| {
                CounterLocation::File(folder.path().join(name))
            }));
            Ok(())
        }),
        Trial::test("sqlite_rejects_paused_writer", || {
            let folder = tempfile::tempdir()?;
            runtime().block_on(paused::check_paused_writer(|name| {
                CounterLocation::Sqlite(folder.path().join(name))
            }));
            Ok(())
        }),
        Trial::test("mariadb_rejects_paused_writer", || {
            let server = Database::start(DatabaseKind::MySql, None);
            runtime().block_on(paused::check_paused_writer(|name| {
                CounterLocation::MariaDb(server.socket(), name.to_owned())
            }));
            Ok(())
        }),
        Trial::test("object_rejects_paused_writer", || {
            let server = Azurite::start();
            let runtime = runtime();
            runtime.block_on(azure::create_container(&server.address));
            runtime.block_on(paused::check_paused_writer(|name| {
                CounterLocation::Object(server.address.clone(), name.to_owned())
            }));
            Ok(())
        }),
        Trial::test("file_stays_consistent_if_writer_is_killed", || {
            killed::check_killed_writer();
            Ok(())
        }),
    ]
}

fn runtime() -> Runtime {
    Runtime::new().expect("a runtime")
}
