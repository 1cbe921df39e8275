//! The subcommands `backup`, `restore` and `inspect`, which copy and read durable stores.

use std::collections::BTreeSet;
use std::io::{IsTerminal as _, Read, Write};
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};
use ticketlock::internals::access::stored::StoredEntries;
use ticketlock::internals::config::values::{StoreUrl, parse_store};
use ticketlock::internals::service::IdSource;
use ticketlock::internals::store::journal::{Backup, Database, EntryHeader, JournalContent, Journals};
use ticketlock::internals::store::{etcd, file, postgres};
use ticketlock_client::{Client, Error};
use ticketlock_core::record::LoadedTicket;

use super::show_store_warnings;
use super::socket::SocketServer;
use super::store_owner::{Heirs, create_for_service, describe_owner};
use crate::cli::args::{BackupArgs, InspectArgs, RestoreArgs};
use crate::cli::client::operator_builder;
use crate::cli::output::{
    Format, counted, print_json, print_line, print_message, printable_json, shell_word, short_duration,
};
use crate::cli::settings::{IMAGE_STORE, has_image_store};

/// Without `--tokens-above`, `restore` warns if the backup's timestamp is ahead of this host's clock by more than this.
const CLOCK_LEAD_MAX: Duration = Duration::from_secs(60);

/// A backup starts with the length of its header, as a varint of at most this size.
const LENGTH_BYTES_MAX: u64 = 10;
/// Bound: the size of a backup's header, which contains the prefix assignment of all partitions.
const HEADER_BYTES_MAX: usize = 16 << 20;

/// The file name that stands for standard output in `backup`, and for standard input in `restore`.
const STANDARD_STREAM: &str = "-";

pub async fn backup(args: BackupArgs) -> anyhow::Result<ExitCode> {
    let path = args.file.display().to_string();
    let is_streamed = path == STANDARD_STREAM;
    if is_streamed {
        check_standard_output(args.output)?;
    } else {
        let exists = args.file.try_exists().with_context(|| format!("cannot write {path}"))?;
        anyhow::ensure!(!exists, "{path} already exists; nothing was changed");
    }

    let client = match SocketServer::find(args.socket_dir.as_deref()).await {
        Some(local) => local.client,
        None => operator_builder(&args.connection).connect().await?,
    };
    let bytes = if is_streamed {
        write_backup(&client, &mut std::io::stdout(), "standard output").await?
    } else {
        write_file(&client, &args.file).await?
    };

    let mut stdout = std::io::stdout().lock();
    match args.output {
        _ if is_streamed => {}
        Format::Table => writeln!(stdout, "{path}: {bytes} bytes")?,
        Format::Json => print_json(&json!({ "file": path, "bytes": bytes }))?,
    }
    Ok(ExitCode::SUCCESS)
}

fn check_standard_output(format: Format) -> Result<(), Error> {
    let problem = if format == Format::Json {
        "--output: json cannot be combined with `backup -`, which writes the backup to standard output"
    } else if std::io::stdout().is_terminal() {
        "cannot write a backup to a terminal; redirect standard output, and run `kubectl exec` or `docker exec` without -t"
    } else {
        return Ok(());
    };
    Err(Error::Argument(problem.to_owned()))
}

/// Writes a backup to a file that gets its final name only when it is complete. Returns its size.
async fn write_file(client: &Client, path: &Path) -> anyhow::Result<usize> {
    let name = path.display().to_string();
    let written = || format!("cannot write {name}");
    // The file has a random name, is only readable for this user, and is removed after an error.
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let mut file = tempfile::NamedTempFile::new_in(folder.unwrap_or(Path::new("."))).with_context(written)?;

    let bytes = write_backup(client, &mut file, &name).await?;
    file.as_file().sync_all().with_context(written)?;
    file.persist_noclobber(path).with_context(written)?;
    Ok(bytes)
}

/// Copies a backup from the server to `target`, and returns its size.
async fn write_backup(client: &Client, target: &mut impl Write, name: &str) -> anyhow::Result<usize> {
    // Return a new error instead of the original one, because the caller treats a closed pipe as a success.
    let write_error = |error: std::io::Error| anyhow::anyhow!("cannot write {name}: {error}");
    let mut chunks = client.backup().await?;
    let mut bytes = 0;
    while let Some(chunk) = chunks.next().await.with_context(|| format!("cannot write {name}"))? {
        target.write_all(&chunk).map_err(write_error)?;
        bytes += chunk.len();
    }
    target.flush().map_err(write_error)?;
    Ok(bytes)
}

/// Returns the content of a backup, and the name of its source for messages.
fn read_backup(path: &Path) -> anyhow::Result<(Vec<u8>, String)> {
    let name = path.display().to_string();
    if name == STANDARD_STREAM {
        let input = std::io::stdin();
        if input.is_terminal() {
            let problem =
                "cannot read a backup from a terminal; redirect standard input, or pass the backup's file name";
            return Err(Error::Argument(problem.to_owned()).into());
        }
        let name = "standard input".to_owned();
        return Ok((read_after_header(input, &name)?, name));
    }

    anyhow::ensure!(
        !path.is_dir(),
        "{name} is a directory; pass the backup file first, then the new store: `ticketlock restore FILE STORE`"
    );
    let file = std::fs::File::open(path).with_context(|| format!("cannot read {name}"))?;
    Ok((read_after_header(file, &name)?, name))
}

/// Reads a whole backup, but checks its header first, so that a large unrelated file does not exhaust the memory.
fn read_after_header(mut input: impl Read, name: &str) -> anyhow::Result<Vec<u8>> {
    let mut content = Vec::new();
    let mut read = |limit: u64, content: &mut Vec<u8>| {
        let result = input.by_ref().take(limit).read_to_end(content);
        result.with_context(|| format!("cannot read {name}"))
    };

    read(LENGTH_BYTES_MAX, &mut content)?;
    anyhow::ensure!(
        !content.starts_with(b"redb"),
        "{name} is a backup from version 0.1; convert it with `ticketlock-migrate {} NEW-BACKUP` (see \
         docs/operate/older-data.md)",
        shell_word(name)
    );
    let header_bytes = prost::decode_length_delimiter(content.as_slice()).unwrap_or(0);
    if header_bytes <= HEADER_BYTES_MAX {
        read(header_bytes as u64, &mut content)?;
    }
    EntryHeader::decode(&content).with_context(|| format!("{name} is not a valid backup"))?;

    read(u64::MAX, &mut content)?;
    Ok(content)
}

pub async fn restore(args: RestoreArgs) -> anyhow::Result<ExitCode> {
    let _log = show_store_warnings()?;
    let (backup, file) = read_backup(&args.file)?;
    let mut backup = Backup::read(&backup).with_context(|| format!("{file} is not a valid backup"))?;
    backup.tokens_above = backup.tokens_above.max(args.tokens_above.unwrap_or(0));
    let stored = StoredEntries::of(&backup.access).map_err(anyhow::Error::msg)?;
    let identities = stored.identities();

    let mut owner = None;
    let store = match &args.store {
        StoreUrl::File(dir) => {
            let first_entry = backup.first_entry(&IdSource::system());
            owner = create_for_service(dir, Heirs::SystemUsers, || Ok(file::create(dir, &first_entry)?))?;
            if let Some(name) = &backup.partition
                && backup.is_partial()
            {
                print_message(&format!(
                    "warning: the backup contains only the locks of partition {name}, but a server that uses this \
                     directory will grant locks on all keys"
                ));
            }
            format!("file:{}", dir.display())
        }
        StoreUrl::Postgres(url) => {
            restore_in(&postgres::database(url)?, &mut backup).await?;
            "postgres://…".to_owned()
        }
        StoreUrl::Etcd(url) => {
            restore_in(&etcd::database(url)?, &mut backup).await?;
            "etcd://…".to_owned()
        }
        StoreUrl::Memory => {
            anyhow::bail!("cannot restore a backup into the memory store; use a directory or a database")
        }
    };

    if has_image_store() && parse_store(IMAGE_STORE).as_ref() != Ok(&args.store) {
        print_message(&format!(
            "warning: the container image sets TICKETLOCK_STORE={IMAGE_STORE}, which overrides the configuration \
             file; pass the restored store to `serve --store`"
        ));
    }
    if backup.clock_lead > CLOCK_LEAD_MAX && args.tokens_above.is_none() {
        print_message(&format!(
            "warning: the backup's timestamp is {} ahead of this host's clock, so fencing tokens issued after the \
             backup may be higher than those that the restored store will issue. If a resource has seen a higher \
             token, restore the backup again into an empty store, and pass --tokens-above",
            short_duration(backup.clock_lead)
        ));
    }

    if backup.access.needs_export() {
        print_message("invitations and removals after the backup are undone; check `ticketlock invite --list`");
        if matches!(args.store, StoreUrl::File(_)) {
            print_message(
                "after the start, move the stored ones into the access file with `ticketlock invite --export`",
            );
        }
    }

    let shards = backup.shards();
    let tokens_above = backup.tokens_above;
    match args.output {
        Format::Table => {
            let store = if store.starts_with("file:") {
                shell_word(&store)
            } else {
                store
            };
            print_line(&format!(
                "restored the backup; start the server with your usual configuration and the store {store}"
            ))?;
            if let Some(owner) = owner {
                print_line(&describe_owner(owner))?;
            }
            print_line(&format!(
                "grants will be paused for {} after the start; if all holders have stopped, run \
                 `ticketlock end-pause --reason TEXT`",
                short_duration(backup.pause)
            ))?;
            print_line(&format!("fencing tokens start above {tokens_above}"))?;
            if !identities.is_empty() {
                let names = Vec::from_iter(identities.iter().map(|identity| format!("{identity:?}")));
                print_line(&format!(
                    "the stored invitations admit these identities: {}",
                    names.join(", ")
                ))?;
            }
        }
        Format::Json => print_json(&json!({
            "store": store, "shards": shards, "tokens_above": tokens_above, "identities": identities,
        }))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Restores a backup into a database, and prints the remaining steps if the database has keyspace partitions.
async fn restore_in(database: &Database<impl Journals>, backup: &mut Backup<'_>) -> anyhow::Result<()> {
    database.restore(backup, &IdSource::system()).await?;
    if database.0.partition().is_empty() {
        return Ok(());
    }

    if backup.partition.is_none() {
        print_message(
            "warning: this backup records neither its partition nor the prefix assignment. Check the partition and \
             the assignment with `ticketlock partitions`, and do not let clients connect until you have moved the \
             prefixes to their partitions",
        );
    }

    // The restore is already complete, so ignore errors from these reads, which only serve a hint.
    let restored = database.0.names().await;
    let latest = database.partition()?.read().await;
    let (Ok(restored), Ok(latest)) = (restored, latest) else {
        return Ok(());
    };

    let mut missing = BTreeSet::new();
    for owner in latest.assignment.prefixes.values() {
        if !restored.contains(&owner.partition) {
            missing.insert(owner.partition.as_str());
        }
    }
    if !missing.is_empty() && backup.partition.is_some() {
        let missing = Vec::from_iter(missing).join(", ");
        print_message(&format!(
            "before you start a server, also restore these partitions: {missing}"
        ));
    }
    Ok(())
}

/// Checks a store, and lists its holders and waiters.
pub async fn inspect(args: InspectArgs) -> anyhow::Result<ExitCode> {
    let _log = show_store_warnings()?;
    let JournalContent { newest, shards } = match &args.store {
        StoreUrl::File(path) if path.is_file() => anyhow::bail!(
            "{0} is a file, not a store directory; to inspect a backup, restore it first with `ticketlock restore {0} \
             NEW-DIRECTORY`",
            shell_word(&path.to_string_lossy())
        ),
        StoreUrl::File(dir) => file::inspect(dir).await?,
        StoreUrl::Postgres(url) => postgres::inspect(url).await?,
        StoreUrl::Etcd(url) => etcd::inspect(url).await?,
        StoreUrl::Memory => {
            anyhow::bail!("cannot inspect the memory store; use `ticketlock ls` to list a running server's locks")
        }
    };

    let mut holders = Vec::new();
    let mut waiters = Vec::new();
    for LoadedTicket { record, .. } in shards.iter().flat_map(|records| &records.tickets) {
        let ticket = json!({
            "key": &*record.spec.key,
            "owner": &*record.spec.owner,
            "ticket": record.ticket.0,
            "fencing_token": record.hold.as_ref().map(|hold| hold.token.0),
        });
        if record.hold.is_some() {
            holders.push(ticket);
        } else {
            waiters.push(ticket);
        }
    }

    let ends: usize = shards.iter().map(|records| records.ends.len()).sum();
    let outcomes: usize = shards.iter().map(|records| records.outcomes.len()).sum();
    let highest_number = shards.iter().map(|records| records.mark).max();
    let entries = newest.id.number;
    let shards = newest.store.shards.get();
    let id: String = newest.store.store_id.iter().map(|byte| format!("{byte:02x}")).collect();

    let mut stdout = std::io::stdout().lock();
    if args.output == Format::Json {
        let all = json!({
            "store_id": id, "shards": shards, "entries": entries, "highest_number": highest_number,
            "holders": holders, "waiters": waiters, "remembered_ends": ends, "pending_outcomes": outcomes,
        });
        print_json(&all)?;
        return Ok(ExitCode::SUCCESS);
    }

    writeln!(stdout, "intact: store {id}, {shards} shards")?;
    writeln!(
        stdout,
        "{}, {}",
        counted(holders.len() as u64, "holder"),
        counted(waiters.len() as u64, "waiter")
    )?;
    for holder in &holders {
        writeln!(
            stdout,
            "holds {} token {}",
            describe_ticket(holder),
            field_text(holder, "fencing_token")
        )?;
    }
    for waiter in &waiters {
        writeln!(stdout, "waits {}", describe_ticket(waiter))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn describe_ticket(ticket: &Value) -> String {
    let key = field_text(ticket, "key");
    let owner = field_text(ticket, "owner");
    let number = field_text(ticket, "ticket");
    format!("{key} {owner} ticket {number}")
}

/// Returns a field of an object as JSON, so that texts have quotes and escapes.
fn field_text(object: &Value, name: &str) -> String {
    match object.get(name) {
        Some(value) => printable_json(&value.to_string()),
        None => String::new(),
    }
}
