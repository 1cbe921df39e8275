//! Conformance checks that every driver for a shared store must pass.

use std::fmt::Debug;

use ticketlock::internals::store::journal::{DriverError, EntryHeader, EntryId, JournalDriver};

/// The size of the large test entry. A real entry batches the changes of all shards, so it can be many megabytes.
const LONG_ENTRY_BYTES: u32 = 20_000_000;
/// How many reads to make while waiting for a trim, since drivers may delete entries in the background.
const READS_MAX: u32 = 10_000;
/// The maximum number of attempts for a call whose outcome is unknown.
const ATTEMPTS_MAX: u32 = 10;

/// Checks a driver with its real database. The journal must be new: it only contains the result of
/// `first_entry`.
///
/// # Errors
///
/// The first rule that the driver does not keep.
pub async fn check_driver(driver: &impl JournalDriver) -> Result<(), String> {
    let zero = retry_unknown(|| driver.newest()).await.map_err(read_error)?;
    check("the ID of the first entry", &zero.id, &EntryId::default())?;
    let one = next(zero.id, 1);
    let long: Vec<u8> = (0..LONG_ENTRY_BYTES).map(|number| number.to_le_bytes()[0]).collect();
    let long = encode(&zero, one, &long);
    let appended = retry_unknown(|| driver.append(one, &long, zero.id)).await;
    check("append a long entry after the newest entry", &appended, &Ok(()))?;
    let appended = retry_unknown(|| driver.append(one, &long, zero.id)).await;
    check("append the same entry again", &appended, &Ok(()))?;
    for (name, id, after) in [
        ("a different entry with the same number", next(zero.id, 2), zero.id),
        ("an entry after a missing one", next(next(one, 1), 1), next(one, 1)),
        ("an entry after one that was replaced", next(one, 2), next(zero.id, 2)),
    ] {
        let appended = retry_unknown(|| driver.append(id, b"", after)).await;
        check(&format!("append {name}"), &appended, &Err(DriverError::Taken))?;
    }
    let (two, short) = append_concurrently(driver, &zero, one).await?;

    let mut read = retry_unknown(|| driver.read(1)).await.map_err(read_error)?;
    if read.len() == 1 {
        read.extend(retry_unknown(|| driver.read(2)).await.map_err(read_error)?);
    }
    if read.iter().ne([&long, &short]) {
        return Err("read: the entries differ from those that were appended".to_owned());
    }
    let after_long = retry_unknown(|| driver.read_after(one)).await;
    check("read after a long entry", &after_long, &Ok(vec![short.clone()]))?;
    for (name, last) in [
        ("the newest entry", two),
        ("an entry of another history", next(zero.id, 2)),
    ] {
        let page = retry_unknown(|| driver.read_after(last)).await;
        check(&format!("read after {name}"), &page, &Ok(Vec::new()))?;
    }
    let newest = retry_unknown(|| driver.newest()).await.map(|header| header.id);
    check("the ID of the newest entry", &newest, &Ok(two))?;

    driver.trim(2, next(two, 1)).await;
    driver.trim(1, two).await;
    wait_until_first(driver, &long).await?;
    driver.trim(2, two).await;
    wait_until_first(driver, &short).await
}

/// Simulates two servers racing to append after `newest`. Returns the winner's entry.
async fn append_concurrently(
    driver: &impl JournalDriver,
    zero: &EntryHeader,
    newest: EntryId,
) -> Result<(EntryId, Vec<u8>), String> {
    let first_id = next(newest, 1);
    let second_id = next(newest, 2);
    let first_entry = encode(zero, first_id, b"changes");
    let second_entry = encode(zero, second_id, b"changes");

    let appended = tokio::join!(
        retry_unknown(|| driver.append(first_id, &first_entry, newest)),
        retry_unknown(|| driver.append(second_id, &second_entry, newest))
    );
    match appended {
        (Ok(()), Err(DriverError::Taken)) => Ok((first_id, first_entry)),
        (Err(DriverError::Taken), Ok(())) => Ok((second_id, second_entry)),
        other => Err(format!(
            "expected exactly one of two concurrent appends to be rejected, got {other:?}"
        )),
    }
}

/// Retries a call while its outcome is unknown, for example after a timeout, as a server does.
async fn retry_unknown<T, F>(call: impl Fn() -> F) -> Result<T, DriverError>
where
    F: Future<Output = Result<T, DriverError>>,
{
    for _ in 1..ATTEMPTS_MAX {
        match call().await {
            Err(DriverError::Unknown(_)) => {}
            known => return known,
        }
    }
    call().await
}

fn read_error(error: DriverError) -> String {
    format!("read: {error}")
}

/// Returns the ID of the entry that `writer` would append after `after`.
fn next(after: EntryId, writer: u8) -> EntryId {
    EntryId {
        number: after.number + 1,
        writer: [writer; 16],
    }
}

fn encode(newest: &EntryHeader, id: EntryId, changes: &[u8]) -> Vec<u8> {
    let mut entry = Vec::new();
    EntryHeader { id, ..newest.clone() }.encode(changes, &mut entry);
    entry
}

fn check<T: Debug + PartialEq>(rule: &str, actual: &T, expected: &T) -> Result<(), String> {
    if actual == expected {
        return Ok(());
    }
    Err(format!("{rule}: expected {expected:?}, got {actual:?}"))
}

/// Polls until `entry` is the first entry in the journal, meaning that all earlier ones have been trimmed.
async fn wait_until_first(driver: &impl JournalDriver, entry: &[u8]) -> Result<(), String> {
    for _ in 0..READS_MAX {
        let entries = retry_unknown(|| driver.read(0)).await.map_err(read_error)?;
        if entries.first().is_some_and(|first| first == entry) {
            return Ok(());
        }
    }
    Err("trim: must delete the entries before `low` if and only if the entry `because` exists".to_owned())
}
