//! Goal: a follower of the Rust client finds its key again after a take-over, and after a move to another partition.

#![expect(clippy::expect_used, reason = "tests")]

use rustix::process::{Pid, Signal, kill_process};
use test_support::PATIENCE;
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind};
use test_support::examples::complete_in_time;
use test_support::programs::ticketlock_command;
use test_support::wait::{wait_until, wait_until_async};
use ticketlock_client::{Client, Follower, Guard, Outcome};

const KEY: &str = "jobs/mailer";

fn start_active(store: &str) -> ServerProcess {
    let server = ServerProcess::start_with(store, "127.0.0.1:0");
    wait_until("the server is active", || server.run(&["health"]).status.success());
    server
}

/// Takes the lock with a client of its own, so that the follower has to find the server by itself.
async fn lock_at(server: &ServerProcess) -> Guard {
    let lock = async || {
        let client = Client::connect(&server.endpoint).await.ok()?;
        client.lock(KEY).shared().wait(PATIENCE).await.ok()
    };
    wait_until_async("the server grants the key", lock).await
}

async fn until_confirmed(follower: &mut Follower, guard: &Guard) {
    loop {
        let known = complete_in_time("a change", follower.changed()).await;
        let known = known.expect("the follower continues");
        let newest = known.holders.last().map(|holder| holder.fencing_token);
        if known.is_confirmed && newest == Some(guard.fencing_token()) {
            return;
        }
    }
}

#[tokio::test]
async fn a_follower_leaves_a_hanging_server_for_its_standby() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let active = start_active(&database.postgres_url());
    let standby = ServerProcess::start_with(&database.postgres_url(), "127.0.0.1:0");
    let builder = Client::builder().endpoints([&active.endpoint, &standby.endpoint]);
    let mut follower = builder.connect_lazy().expect("valid settings").follow(KEY);
    let first = lock_at(&active).await;
    until_confirmed(&mut follower, &first).await;

    kill_process(Pid::from_child(&active.child), Signal::STOP).expect("the process runs");
    let known = complete_in_time("a change", follower.changed()).await;
    assert_eq!(known.expect("an outage is no error").holders.len(), 1);
    until_confirmed(&mut follower, &lock_at(&standby).await).await;
}

#[tokio::test]
async fn a_follower_moves_with_its_key() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let store = database.postgres_url();
    let [default, second] = ["default", "second"].map(|name| start_active(&format!("{store}?partition={name}")));
    let move_to = |prefix, partition| {
        let output = ticketlock_command()
            .args(["move", prefix, partition, "--store", &store])
            .output();
        let output = output.expect("the command runs");
        assert!(output.status.success(), "{output:?}");
    };
    let follow = |follows_partitions| {
        let builder = Client::builder().endpoint(&default.endpoint);
        let client = builder.follow_partitions(follows_partitions).connect_lazy();
        client.expect("valid settings").follow(KEY)
    };
    let mut follower = follow(true);
    let stays = follow(false);
    let guard = lock_at(&default).await;
    until_confirmed(&mut follower, &guard).await;
    guard.unlock(Outcome::success()).await.expect("unlocked");

    move_to("jobs/", "second");
    let guard = lock_at(&second).await;
    until_confirmed(&mut follower, &guard).await;
    let error = wait_until("the other follower has ended", || stays.latest().err());
    assert_eq!(error.reason(), "WRONG_PARTITION");

    // With a longer key, the first server accepts the watch, although it does not have the key itself.
    move_to("jobs/mailer2", "default");
    wait_until("that key is back", || {
        default.run(&["show", "jobs/mailer2"]).status.success()
    });
    until_confirmed(&mut follow(true), &guard).await;
}
