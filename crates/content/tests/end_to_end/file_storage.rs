//! Tests of the file storage: the storage contract, damaged files, and killed processes.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use ticketlock_content::FileStorage;
use ticketlock_content::refcount::{
    Operation, OperationResult, RefCountManager, RefCountStorage as _, ReferenceCount, StorageError, contract,
};

use crate::environment::entries;
use crate::oci_image::Random;

/// If this environment variable is set, the process changes counts instead of running the test. Its value contains the
/// directory and the name of the process, one per line.
const COUNT_ARGUMENTS: &str = "TICKETLOCK_TEST_COUNTING";
/// The number of times that both processes are killed.
const ROUNDS: u64 = 25;
/// The number of resources whose counts are changed.
const RESOURCES: u64 = 3;

/// Goal: the file storage passes the test suite with a separately opened storage for each handle, and leaves no records
/// behind.
#[test]
fn file_storage_passes_contract() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    contract::check_storage(|| {
        let storage = FileStorage::open(folder.path()).expect("opened");
        storage.lock_timeout(Duration::MAX)
    });
    let mut left = entries(folder.path());
    left.sort();
    assert_eq!(left, ["lock", "reserve"]);
}

/// Goal: reading a damaged file is an error and never returns a count. Changing it is refused, too.
#[test]
fn damaged_files_are_rejected() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let storage = FileStorage::open(folder.path()).expect("opened");
    let count: ReferenceCount = ["a", "b"].into_iter().collect();
    storage.set_ref_count("r", &ReferenceCount::new(), &count).expect("set");
    let path = folder.path().join("n-r");
    let intact = fs::read(&path).expect("read");
    let check = |bytes: &[u8], damage: &str| {
        fs::write(&path, bytes).expect("written");
        let read = storage.get_ref_count("r");
        let failed = matches!(read, Err(StorageError::Corrupt { .. } | StorageError::Failed { .. }));
        assert!(failed, "{damage}: {read:?}");
        assert!(
            storage.set_ref_count("r", &count, &count.with("c")).is_err(),
            "{damage}: changed"
        );
    };
    for length in 0..intact.len() {
        check(
            intact.get(..length).expect("shorter"),
            &format!("cut to {length} bytes"),
        );
    }
    for place in 0..intact.len() {
        let mut bytes = intact.clone();
        if let Some(byte) = bytes.get_mut(place) {
            *byte ^= 1;
        }
        check(&bytes, &format!("byte {place} changed"));
    }
    storage
        .set_ref_count("other", &ReferenceCount::new(), &count)
        .expect("set");
    check(
        &fs::read(folder.path().join("n-other")).expect("read"),
        "replaced with another resource's record",
    );
    fs::write(&path, &intact).expect("written");
    assert_eq!(storage.get_ref_count("r").expect("an intact file"), count);
}

/// Returns the `number`-th change of a process: true to add or false to remove a reference, the resource, and the node
/// id.
fn nth_change(name: &str, number: u64) -> (bool, String, String) {
    let (index, removes) = (number / 2, number % 2 == 1 && (number / 2).is_multiple_of(3));
    (!removes, format!("r{}", index % RESOURCES), format!("{name}-{index}"))
}

/// Changes counts until it is killed. Prints the number of each change after it is confirmed.
fn change_counts(folder: &str, name: &str) {
    let counts = RefCountManager::new(FileStorage::open(folder).expect("opened"));
    let mut out = std::io::stdout();
    writeln!(out).expect("written");
    for number in 0..u64::MAX {
        let (adds, resource, node) = nth_change(name, number);
        if adds {
            counts
                .update_ref_count(Operation::Pull, &resource, &node, OperationResult::Success)
                .expect("counted");
        } else {
            counts.release(&resource, &node).expect("released");
        }
        writeln!(out, "changed {number}").expect("written");
    }
}

/// Starts this test as another process that changes counts.
fn start(folder: &Path, name: &str) -> (Child, BufReader<ChildStdout>) {
    let mut child = Command::new(std::env::current_exe().expect("the path of this program"))
        .args([
            "--exact",
            "file_storage::confirmed_changes_survive_kills",
            "--nocapture",
        ])
        .env(COUNT_ARGUMENTS, format!("{}\n{name}", folder.display()))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .expect("started");
    let lines = BufReader::new(child.stdout.take().expect("piped"));
    (child, lines)
}

/// Returns the number of the next confirmed change, or `None` if the process has ended.
fn next_change(lines: &mut BufReader<ChildStdout>) -> Option<u64> {
    loop {
        let mut line = String::new();
        if lines.read_line(&mut line).expect("read") == 0 {
            return None;
        }
        // Ignore an incomplete last line.
        if let Some(number) = line.strip_prefix("changed ").and_then(|it| it.strip_suffix('\n')) {
            return Some(number.parse().expect("a number"));
        }
    }
}

/// Returns the expected records after the first `changes` of a process.
fn expected_records(name: &str, changes: u64) -> BTreeMap<String, ReferenceCount> {
    let mut records = BTreeMap::<String, ReferenceCount>::new();
    for number in 0..changes {
        let (adds, resource, node) = nth_change(name, number);
        let record = records.entry(resource).or_default();
        *record = if adds {
            record.with(&node)
        } else {
            record.without(&node)
        };
    }
    records.retain(|_, record| !record.is_empty());
    records
}

/// Returns the stored references of a process.
fn stored_records(storage: &FileStorage, name: &str) -> BTreeMap<String, ReferenceCount> {
    let of = |id: &String| {
        let record = storage.get_ref_count(id).expect("an intact record");
        record
            .nodes()
            .filter(|node| node.starts_with(&format!("{name}-")))
            .collect::<ReferenceCount>()
    };
    let records = (0..RESOURCES)
        .map(|it| format!("r{it}"))
        .map(|id| (id.clone(), of(&id)));
    records.filter(|(_, record)| !record.is_empty()).collect()
}

/// Goal: two processes change counts in the same files and are repeatedly killed at random times. Every confirmed
/// change is stored, the running change is stored completely or not at all, and no file is damaged.
#[test]
fn confirmed_changes_survive_kills() {
    if let Ok(counting) = std::env::var(COUNT_ARGUMENTS) {
        let (folder, name) = counting.split_once('\n').expect("a folder and a name");
        return change_counts(folder, name);
    }
    let mut random = Random::new("counts");
    let folder = tempfile::tempdir().expect("a temporary directory");
    let storage = FileStorage::open(folder.path()).expect("opened");
    let mut unconfirmed_changes = 0;
    for round in 0..ROUNDS {
        let names = [format!("{round}a"), format!("{round}b")];
        let [(mut first, mut lines), (mut second, mut others)] =
            names.each_ref().map(|name| start(folder.path(), name));
        let changes_before_kill = random.below(30);
        let mut last = next_change(&mut lines).expect("the process has not ended");
        let start_time = Instant::now();
        while last < changes_before_kill {
            last = next_change(&mut lines).expect("the process has not ended");
        }
        // Kill at a random time within the duration of three changes, so that the kill can hit any step of a change and
        // not only its confirmation.
        let change_duration = start_time.elapsed() / u32::try_from(last.max(1)).expect("few");
        let kill_time = Instant::now() + change_duration * u32::try_from(random.below(3_000)).expect("small") / 1_000;
        while Instant::now() < kill_time {
            std::hint::spin_loop();
        }
        first.kill().expect("killed");
        second.kill().expect("killed");
        for (name, lines) in names.iter().zip([&mut lines, &mut others]) {
            let mut changes = if *name == names[0] { last + 1 } else { 0 };
            while let Some(number) = next_change(lines) {
                changes = number + 1;
            }
            let stored = stored_records(&storage, name);
            let confirmed = expected_records(name, changes);
            let with_running_change = expected_records(name, changes + 1);
            assert!(
                stored == confirmed || stored == with_running_change,
                "{name}: {stored:?}, confirmed {confirmed:?}"
            );
            unconfirmed_changes += u64::from(stored != confirmed);
        }
        first.wait().expect("ended");
        second.wait().expect("ended");
    }
    // A process that was killed while it held the writers' lock must not block others.
    let counts = RefCountManager::new(storage);
    let count = counts
        .update_ref_count(Operation::Pull, "r0", "last", OperationResult::Success)
        .expect("changed");
    assert!(count.nodes().any(|node| node == "last"), "{count:?}");
    let message = format!(
        "{} of {} kills happened between a change and its confirmation\n",
        unconfirmed_changes,
        2 * ROUNDS
    );
    std::io::stderr().write_all(message.as_bytes()).expect("written");
}
