//! Kills a writer before each of its system calls that change the disk, and checks the file each time.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::{Command, ExitCode};

use rustix::process::Signal;
use ticketlock_fencing::file::FencedFile;
use ticketlock_fencing::{Error, Fence};

const OLD: &[u8] = b"of token 41";
const NEW: &[u8] = b"of token 44";

/// All system calls that can change the disk. The kind of the rename call depends on the platform.
const SYSTEM_CALLS: [&str; 7] = ["openat", "flock", "write", "fchmod", "fsync", "rename", "renameat"];

/// An upper limit for the number of system calls of one kind in a write.
const CALLS_MAX: usize = 50;

/// Runs the writer process. Argument: the path of the file.
pub fn write(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let file = FencedFile::open(arguments.next().expect("a file")).expect("opened");
    file.write(exclusive(44), NEW).expect("written");
    ExitCode::SUCCESS
}

/// Kills the writer at every system call with `strace`, and checks the file each time.
pub fn check_killed_writer() {
    let mut states = BTreeSet::new();
    let mut kills = 0;
    for call in SYSTEM_CALLS {
        for nth in 1.. {
            assert!(nth < CALLS_MAX, "{call}: too many calls");
            let folder = tempfile::tempdir().expect("a folder");
            let path = folder.path().join("state");
            let file = FencedFile::open(&path).expect("opened");
            file.write(exclusive(41), OLD).expect("written");
            if !killed_before(call, nth, &path) {
                break;
            }
            kills += 1;
            states.insert(check_file(&file, &path));
        }
    }
    // Every state of a write must occur: nothing is new, only the record, or both. New content with an old record must
    // never occur.
    let expected_states = [(false, false), (false, true), (true, true)];
    assert_eq!(
        states,
        BTreeSet::from(expected_states),
        "which of (content, record) are new after {kills} kills"
    );
}

/// Runs the writer and kills it before its `nth` call of this kind. Returns false if it has completed without that many
/// calls.
fn killed_before(call: &str, nth: usize, path: &Path) -> bool {
    // Only count calls for the guarded file, the files next to it and its directory, and not those that start the
    // program.
    let traced_paths = ["", ".fence", ".fence.turn", ".fence.new"].map(|suffix| format!("{}{suffix}", path.display()));
    let directory = path.parent().expect("a directory").display().to_string();
    let traced_paths = traced_paths.into_iter().chain([directory]);
    let status = Command::new("strace")
        .args(["--quiet=all", "--output=/dev/null", "--follow-forks"])
        .args(traced_paths.map(|path| format!("--trace-path={path}")))
        .arg(format!("--inject=?{call}:signal=KILL:when={nth}"))
        .arg(std::env::current_exe().expect("the path of this program"))
        .arg("write")
        .arg(path)
        .status()
        .expect("strace is not installed: run `scripts/prepare.sh test`");
    // strace ends with the status of the traced program.
    let killed = status.signal() == Some(Signal::KILL.as_raw());
    assert!(killed || status.success(), "{call} {nth}: {status}");
    killed
}

/// Returns if the content and the record are new, as a pair. Also checks that an older writer is rejected if the record
/// is new, and that the next writer succeeds without a repair.
fn check_file(file: &FencedFile, path: &Path) -> (bool, bool) {
    let content = fs::read(path).expect("content");
    assert!(
        content == OLD || content == NEW,
        "partial write: {}",
        String::from_utf8_lossy(&content)
    );
    let is_record_new = match file.write(exclusive(41), OLD) {
        Ok(()) => false,
        Err(Error::Stale { seen: 44, given: 41 }) => true,
        Err(error) => panic!("{error}"),
    };
    file.write(exclusive(45), b"the next").expect("no repair is needed");
    assert_eq!(file.read(exclusive(45)).expect("read"), b"the next");
    (content == NEW, is_record_new)
}

fn exclusive(token: u64) -> Fence {
    Fence::exclusive(token).expect("valid")
}
