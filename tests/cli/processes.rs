//! Goal: on each system, `ticketlock lock` finds the processes of its command and no others, and respects `nohup`.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::io::Write as _;

use rustix::process::Signal;
use test_support::cli_server::ServerProcess;
use test_support::lock_job::LockJob;
use test_support::programs::{isolated, quoted_binary};
use test_support::side_by_side;
use test_support::wait::wait_until;

use crate::jobs::{check, show};

/// Starts a script in which `LOCK` stands for `ticketlock lock k`, and waits until it prints `ready`.
fn start_script(server: &ServerProcess, script: &str) -> LockJob {
    let mut shell = isolated("sh");
    shell.args(["-c", &script.replace("LOCK", &format!("{} lock k", quoted_binary()))]);
    shell.env("TICKETLOCK_ENDPOINT", &server.endpoint);
    LockJob::spawn(shell, "ready")
}

fn send_line(job: &LockJob) {
    writeln!(job.child.stdin.as_ref().expect("piped"), "continued").expect("the job runs");
}

fn exit_code(job: &mut LockJob) -> Option<i32> {
    wait_until("the job has ended", || job.child.try_wait().expect("a status")).code()
}

fn force_unlock(server: &ServerProcess) {
    let token = &show(server, "k")["holders"][0]["fencing_token"];
    check(server, &format!("force-unlock k --token {token} --reason test"), 0);
}

/// Reads the output until all processes have closed it.
fn expect_no_survivor(job: &mut LockJob) {
    assert!(!job.lines.any(|line| line.expect("text") == "survived"));
}

#[test]
fn an_ignored_signal_stays_ignored() {
    side_by_side(
        [("HUP", Signal::HUP), ("INT", Signal::INT), ("TERM", Signal::TERM)],
        |(name, signal)| {
            let server = ServerProcess::start();
            let mut job = start_script(
                &server,
                &format!("trap '' {name}; exec LOCK --once today -c 'echo ready; read line'"),
            );
            job.signal("group", signal);
            send_line(&job);
            assert_eq!(exit_code(&mut job), Some(0), "{name}");
        },
    );
}

#[test]
fn tree_waits_for_an_orphan() {
    let server = ServerProcess::start();
    let mut job = start_script(
        &server,
        "exec LOCK --tree -c 'exec 3<&0; (head -n 1 <&3 &); echo ready; exit 4'",
    );
    server.expect_locked_for("k", "1s");
    send_line(&job);
    assert_eq!(exit_code(&mut job), Some(4));
}

#[test]
fn a_signal_ends_an_orphan() {
    let server = ServerProcess::start();
    let mut job = start_script(
        &server,
        "exec LOCK --tree -c '(sleep 50 && echo survived &); echo ready'",
    );
    job.signal("wrapper", Signal::TERM);
    expect_no_survivor(&mut job);
}

/// In the second case, the job shares its process group with the script.
#[test]
fn a_loss_kills_a_child_that_outlives_the_command() {
    side_by_side(["exec", ""], |start| {
        let server = ServerProcess::start();
        let command = r#"(trap "" TERM; echo ready; sleep 50 && echo survived) & wait"#;
        let mut job = start_script(&server, &format!("{start} LOCK --grace 300ms -c '{command}'; exit $?"));
        force_unlock(&server);
        expect_no_survivor(&mut job);
        assert_eq!(exit_code(&mut job), Some(76));
    });
}

#[test]
fn a_killed_supervisor_leaves_no_process() {
    let server = ServerProcess::start();
    let mut job = start_script(&server, "exec LOCK -c '(echo ready; sleep 50 && echo survived) & wait'");
    job.wait_for_supervisor();
    job.signal("supervisor", Signal::KILL);
    expect_no_survivor(&mut job);
}

#[test]
fn a_loss_spares_a_stranger_in_the_same_group() {
    side_by_side(["exec", ""], |start| {
        let server = ServerProcess::start();
        let script = format!("exec 3<&0; (head -n 1 <&3 &); {start} LOCK --tree -c 'echo ready; sleep 600'; exit $?");
        let mut job = start_script(&server, &script);
        force_unlock(&server);
        assert_eq!(exit_code(&mut job), Some(76));
        send_line(&job);
        job.expect("continued");
    });
}
