//! Tests of the signals that `ticketlock lock` passes on to its command.

use rustix::process::Signal;
use test_support::cli_server::ServerProcess;
use test_support::lock_job::LockJob;
use test_support::wait::wait_until;

/// Prints the names of the signals that it receives, and `end` a second after the first one.
const SIGNAL_PRINTER: &str = "
import signal
caught = {signal.SIGTERM, signal.SIGUSR1}
signal.pthread_sigmask(signal.SIG_BLOCK, caught)
print('ready', flush=True)
received = signal.sigwaitinfo(caught)
while received:
    print(signal.Signals(received.si_signo).name, flush=True)
    received = signal.sigtimedwait(caught, 1)
print('end')";

/// Waits until the supervisor can also tell that a signal has reached all processes.
fn wait_for_signal_thread(job: &LockJob) {
    let folder = format!("/proc/{}/task", job.wait_for_supervisor().as_raw_nonzero());
    wait_until("the supervisor has started its thread for signals", || {
        let threads = std::fs::read_dir(&folder).into_iter().flatten().flatten();
        let mut names = threads.flat_map(|thread| std::fs::read_to_string(thread.path().join("comm")));
        names.any(|name| name == "signals\n")
    });
}

/// Goal: a program receives each signal once, whoever else receives it, also in its own group, and below a shell that the signal ends.
#[test]
fn a_signal_arrives_once() {
    let server = &ServerProcess::start();
    let mut jobs = Vec::new();
    for target in ["wrapper", "both", "group", "all"] {
        for (script, signal, name) in [
            ("exec python3 -c \"$0\"", Signal::USR1, "SIGUSR1"),
            ("exec setsid python3 -c \"$0\"", Signal::TERM, "SIGTERM"),
            ("python3 -c \"$0\"; true", Signal::TERM, "SIGTERM"),
        ] {
            let args = ["--shared", "--", "sh", "-c", script, SIGNAL_PRINTER];
            let job = LockJob::start(server, &args, "ready");
            wait_for_signal_thread(&job);
            jobs.push((job, target, script, signal, name));
        }
    }

    // Order: start all jobs first. The supervisor only gives a sender 100 ms to reach all processes, and starting
    // processes can keep the sender off the CPU for longer.
    for (job, target, _, signal, _) in &jobs {
        job.signal(target, *signal);
    }
    for (job, target, script, _, name) in &mut jobs {
        let printed: Vec<String> = job.lines.by_ref().map_while(Result::ok).collect();
        assert_eq!(printed, [*name, "end"], "{target}: {script}");
    }
}
