//! Tests of guarded files: older tokens, concurrent writers, existing content, and damaged records.

#![expect(clippy::expect_used, reason = "tests")]

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::sync::Barrier;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use tempfile::TempDir;
use test_support::wait::wait_until;
use ticketlock_fencing::file::FencedFile;
use ticketlock_fencing::{Error, Fence};

fn exclusive(token: u64) -> Fence {
    Fence::exclusive(token).expect("valid")
}

/// Returns a temporary directory, and the path and guard of a file in it that does not exist yet.
fn new_file() -> (TempDir, PathBuf, FencedFile) {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let path = folder.path().join("state");
    let file = FencedFile::open(&path).expect("an existing directory");
    (folder, path, file)
}

#[track_caller]
fn check_refused(result: Result<(), Error>, seen: u64, given: u64) {
    let expected = Error::Stale { seen, given }.to_string();
    assert_eq!(result.expect_err("older").to_string(), expected);
}

/// Goal: after a holder has read a file, an older holder cannot change it, even if the file did not exist.
#[test]
fn read_records_the_fence() {
    let (_folder, path, file) = new_file();
    assert_eq!(file.read(exclusive(3)).expect("first"), b"");
    check_refused(file.write(exclusive(2), b"late"), 3, 2);
    assert!(!path.exists(), "a read must not create the file");
    file.write(exclusive(3), b"three").expect("again");
    assert_eq!(file.read(exclusive(5)).expect("newer"), b"three");
    check_refused(file.write(exclusive(4), b"late"), 5, 4);
    check_refused(file.read(exclusive(4)).map(drop), 5, 4);
    assert_eq!(fs::read(&path).expect("plain content"), b"three");
}

/// Goal: shared holders can all write until a later exclusive holder accesses the file.
#[test]
fn shared_holders_can_all_write() {
    let (_folder, _, file) = new_file();
    // At the time of the third grant, the first holder has unlocked.
    let [first, second, third] =
        [(5, 5), (6, 5), (7, 6)].map(|(token, lowest)| Fence::new(token, lowest).expect("valid"));
    for fence in [second, first, third, second] {
        file.write(fence, b"theirs").expect("valid");
    }
    check_refused(file.write(first, b"late"), 6, 5);
    file.read(exclusive(8)).expect("newer");
    check_refused(file.write(second, b"late"), 8, 6);
}

/// Goal: if several holders write concurrently, the content of the newest holder remains, and a reader never sees a
/// partial write.
#[test]
fn newest_concurrent_writer_wins() {
    const WRITERS: u64 = 8;
    const ROUNDS: u64 = 10;
    let (_folder, path, _) = new_file();
    let content = |token: u64| format!("{token} ").repeat(20_000).into_bytes();
    for round in 0..ROUNDS {
        let first = round * WRITERS + 1;
        let barrier = Barrier::new(usize::try_from(WRITERS).expect("small"));
        std::thread::scope(|scope| {
            for token in first..first + WRITERS {
                let (path, barrier) = (&path, &barrier);
                scope.spawn(move || {
                    let file = FencedFile::open(path).expect("opened");
                    barrier.wait();
                    let written = file.write(exclusive(token), &content(token));
                    assert!(matches!(written, Ok(()) | Err(Error::Stale { .. })), "{written:?}");
                    let read = fs::read(path).expect("an existing file");
                    let writer_token = String::from_utf8_lossy(&read).split(' ').next().map(str::parse);
                    let writer_token = writer_token.expect("a first word").expect("a token");
                    assert!(read == content(writer_token), "content of more than one write");
                });
            }
        });
        let newest = first + WRITERS - 1;
        assert!(fs::read(&path).expect("written") == content(newest), "round {round}");
    }
}

/// Goal: existing content without a record is not overwritten, and is guarded after it was adopted.
#[test]
fn unguarded_content_must_be_adopted() {
    let (_folder, path, file) = new_file();
    fs::write(&path, "existing content").expect("written");
    for refused in [file.write(exclusive(9), b"mine"), file.read(exclusive(9)).map(drop)] {
        assert!(matches!(refused, Err(Error::NoRecord { .. })), "{refused:?}");
    }
    file.adopt(exclusive(9)).expect("adopted");
    check_refused(file.write(exclusive(8), b"late"), 9, 8);
    check_refused(file.adopt(exclusive(8)), 9, 8);
    assert_eq!(file.read(exclusive(9)).expect("kept"), b"existing content");
}

/// Goal: a lost or damaged record is an error, and is never replaced with a new one.
#[test]
fn lost_or_damaged_record_is_an_error() {
    let (_folder, path, file) = new_file();
    file.write(exclusive(44), b"newer").expect("first");
    let record = path.with_file_name("state.fence");
    let whole = fs::read(&record).expect("a record");
    for damaged in [
        &b""[..],
        b"ticketlock",
        whole.strip_suffix(b"\n").expect("a line"),
        &[whole.as_slice(), b"x"].concat(),
    ] {
        fs::write(&record, damaged).expect("damaged");
        let refused = file.write(exclusive(50), b"on top").expect_err("damaged");
        assert!(matches!(refused, Error::Corrupt { .. }), "{refused}");
    }
    fs::remove_file(&record).expect("lost");
    let refused = file.write(exclusive(50), b"on top").expect_err("lost");
    assert!(matches!(refused, Error::NoRecord { .. }), "{refused}");
    assert_eq!(fs::read(&path).expect("kept"), b"newer");
    fs::write(&record, whole).expect("restored");
    check_refused(file.write(exclusive(41), b"late"), 44, 41);
}

/// Goal: after a file was restored from an older copy, a read of the current holder is sufficient to reject earlier
/// ones.
#[test]
fn older_copy_is_guarded_after_a_read() {
    let (_folder, path, file) = new_file();
    let record = path.with_file_name("state.fence");
    file.write(exclusive(41), b"older").expect("first");
    let copy = [&path, &record].map(|path| (path, fs::read(path).expect("read")));
    file.write(exclusive(44), b"newer").expect("newer");
    for (path, bytes) in copy {
        fs::write(path, bytes).expect("restored");
    }
    assert_eq!(file.read(exclusive(45)).expect("newest"), b"older");
    check_refused(file.write(exclusive(44), b"late"), 45, 44);
}

/// Goal: a stopped process that holds the lock of a file does not block other requests for longer than their timeout.
/// They change nothing, and leave at most one waiting thread.
#[test]
fn stopped_process_does_not_block_other_requests() {
    let (_folder, path, file) = new_file();
    file.write(exclusive(1), b"first").expect("first");
    // The lock belongs to this open file. A stopped process keeps it in the same way.
    let stopped = fs::File::open(path.with_file_name("state.fence.turn")).expect("an existing file");
    flock(&stopped, FlockOperation::LockExclusive).expect("locked");
    for _ in 0..3 {
        let file = FencedFile::open(&path)
            .expect("opened")
            .lock_timeout(Duration::from_millis(50));
        let error = file.write(exclusive(2), b"second").expect_err("locked").to_string();
        assert!(error.contains("state.fence.turn: another thread or process"), "{error}");
    }
    // Other systems do not list the threads of a process in files.
    if cfg!(target_os = "linux") {
        let waiting_threads = || {
            let threads = fs::read_dir("/proc/self/task").expect("Linux has it");
            let names = threads.filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("comm")).ok());
            names.filter(|name| name == "file-lock\n").count()
        };
        // A thread only gets its name when it runs for the first time.
        wait_until("a thread waits", || waiting_threads() > 0);
        assert_eq!(waiting_threads(), 1);
    }
    drop(stopped);
    assert_eq!(file.read(exclusive(1)).expect("the fence was not changed"), b"first");
}

/// Goal: a file has only one record even if it is opened through a link, and keeps its permissions when it is replaced.
#[test]
fn links_and_permissions_are_kept() {
    let (folder, path, file) = new_file();
    file.write(exclusive(7), b"first").expect("first");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).expect("set");
    let link = folder.path().join("link");
    symlink(&path, &link).expect("linked");
    let linked = FencedFile::open(&link).expect("followed");
    check_refused(linked.write(exclusive(6), b"late"), 7, 6);
    linked.write(exclusive(8), b"second").expect("newer");
    check_refused(file.write(exclusive(7), b"late"), 8, 7);
    assert!(link.is_symlink());
    assert_eq!(fs::read(&path).expect("through the link"), b"second");
    let mode = fs::metadata(&path).expect("there").permissions().mode();
    assert_eq!(mode & 0o777, 0o640);
}

/// Goal: while a file is being replaced, users who cannot read the old content cannot read the new content either.
#[test]
fn new_content_is_never_more_accessible() {
    let (_folder, path, file) = new_file();
    file.write(exclusive(1), b"secret").expect("first");
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("set");
    let temporary = path.with_file_name("state.fence.new");
    let content = vec![b'x'; 64 * 1024 * 1024];
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| file.write(exclusive(1), &content));
        while !writer.is_finished() {
            if let Ok(metadata) = fs::metadata(&temporary) {
                assert_eq!(metadata.mode() & 0o077, 0, "other users can read the new content");
            }
        }
        writer.join().expect("no panic").expect("written");
    });
    assert_eq!(fs::metadata(&path).expect("there").mode() & 0o777, 0o600);
}

/// Goal: a symbolic link is also followed if its target does not exist yet, so that the file has only one record.
#[test]
fn dangling_links_are_followed() {
    let (folder, path, file) = new_file();
    let links = [folder.path().join("link"), folder.path().join("link-to-link")];
    symlink("state", &links[0]).expect("linked");
    symlink(&links[0], &links[1]).expect("linked");
    let linked = FencedFile::open(&links[1]).expect("followed");
    linked.write(exclusive(8), b"through the links").expect("first");
    assert!(links.iter().all(|link| link.is_symlink()), "a link was replaced");
    assert_eq!(fs::read(&path).expect("the target"), b"through the links");
    check_refused(file.write(exclusive(7), b"late"), 8, 7);
}

/// Goal: an invalid path is an error.
#[test]
fn invalid_path_is_rejected() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let missing_directory = folder.path().join("missing/state");
    for path in [
        missing_directory.as_path(),
        folder.path(),
        Path::new(""),
        Path::new(".."),
    ] {
        let error = FencedFile::open(path)
            .and_then(|file| file.write(exclusive(1), b""))
            .expect_err("no file");
        assert!(matches!(error, Error::Io { .. }), "{error}");
    }
}
