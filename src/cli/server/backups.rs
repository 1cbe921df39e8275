//! The subcommands `backup`, `restore` and `inspect`, which copy and read durable stores.

use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use serde_json::json;
use ticketlock::service::IdSource;
use ticketlock::store::journal::{JournalContent, restored_entry};
use ticketlock::store::{etcd, file, postgres};

use crate::cli::args::values::StoreUrl;
use crate::cli::args::{BackupArgs, InspectArgs, RestoreArgs};
use crate::cli::client::operator_builder;
use crate::cli::output::{Format, print_json, printable_json};

/// Writes a backup. The file gets its final name only when it is complete.
pub async fn backup(args: BackupArgs) -> anyhow::Result<ExitCode> {
    let path = args.file.display().to_string();
    anyhow::ensure!(!args.file.try_exists()?, "{path} already exists; nothing was changed");
    let client = operator_builder(&args.connection).connect().await?;
    let mut chunks = client.backup().await?;
    let written = || format!("cannot write {path}");
    // The file has a random name, is only readable for this user, and is removed after an error.
    let folder = args.file.parent().filter(|it| !it.as_os_str().is_empty());
    let mut file = tempfile::NamedTempFile::new_in(folder.unwrap_or(Path::new("."))).with_context(written)?;
    let mut bytes = 0;
    while let Some(chunk) = chunks.next().await.with_context(written)? {
        file.write_all(&chunk).with_context(written)?;
        bytes += chunk.len();
    }
    file.as_file().sync_all().with_context(written)?;
    file.persist_noclobber(&args.file).with_context(written)?;
    let mut stdout = std::io::stdout().lock();
    match args.output {
        Format::Table => writeln!(stdout, "{path}: {bytes} bytes")?,
        Format::Json => print_json(&json!({ "file": path, "bytes": bytes }))?,
    }
    Ok(ExitCode::SUCCESS)
}

pub async fn restore(args: RestoreArgs) -> anyhow::Result<ExitCode> {
    let file = args.file.display();
    let backup = std::fs::read(&args.file).with_context(|| format!("cannot read {file}"))?;
    anyhow::ensure!(
        !backup.starts_with(b"redb"),
        "{file} is a backup of version 0.1. Convert it with `ticketlock-migrate {file} NEW-BACKUP`: see docs/updates.md"
    );
    let restored = restored_entry(&backup, &IdSource::system());
    let (identity, entry) = restored.with_context(|| format!("{file} is not a valid backup"))?;
    let store = match &args.store {
        StoreUrl::File(dir) => {
            file::create(dir, &entry)?;
            format!("file:{}", dir.display())
        }
        StoreUrl::Postgres(url) => {
            postgres::create(url, &entry).await?;
            "postgres://…".to_owned()
        }
        StoreUrl::Etcd(url) => {
            etcd::create(url, &entry).await?;
            "etcd://…".to_owned()
        }
        StoreUrl::Memory => anyhow::bail!("the memory store cannot be restored"),
    };
    let shards = identity.shards.get();
    let mut stdout = std::io::stdout().lock();
    match args.output {
        Format::Table => writeln!(
            stdout,
            "restored {shards} shards. Start the server with: ticketlock serve --store {store}"
        )?,
        Format::Json => print_json(&json!({ "store": store, "shards": shards }))?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Checks a store, and lists its holders and waiters.
pub async fn inspect(args: InspectArgs) -> anyhow::Result<ExitCode> {
    let JournalContent { newest, shards } = match &args.store {
        StoreUrl::File(path) if path.is_file() => anyhow::bail!(
            "{0} is a file. To inspect a backup, restore it first: ticketlock restore {0} NEW-DIRECTORY",
            path.display()
        ),
        StoreUrl::File(dir) => file::inspect(dir).await?,
        StoreUrl::Postgres(url) => postgres::inspect(url).await?,
        StoreUrl::Etcd(url) => etcd::inspect(url).await?,
        StoreUrl::Memory => anyhow::bail!("the memory store cannot be inspected: use `ticketlock ls`"),
    };
    let (mut holders, mut waiters) = (Vec::new(), Vec::new());
    for record in shards.iter().flat_map(|records| &records.tickets) {
        let ticket = json!({
            "key": &*record.spec.key,
            "owner": &*record.spec.owner,
            "ticket": record.ticket.0,
            "fencing_token": record.hold.as_ref().map(|hold| hold.token.0),
        });
        if record.hold.is_some() {
            &mut holders
        } else {
            &mut waiters
        }
        .push(ticket);
    }
    let ends: usize = shards.iter().map(|records| records.ends.len()).sum();
    let outcomes: usize = shards.iter().map(|records| records.outcomes.len()).sum();
    let highest_number = shards.iter().map(|records| records.mark).max();
    let (entries, shards) = (newest.id.number, newest.store.shards.get());
    let id: String = newest.store.store_id.iter().map(|byte| format!("{byte:02x}")).collect();
    let mut stdout = std::io::stdout().lock();
    if args.output == Format::Json {
        let all = json!({
            "store_id": id, "shards": shards, "entries": entries, "commits": entries, "highest_number": highest_number,
            "holders": holders, "waiters": waiters, "remembered_ends": ends, "pending_outcomes": outcomes,
        });
        print_json(&all)?;
        return Ok(ExitCode::SUCCESS);
    }
    writeln!(stdout, "intact: store {id}, {shards} shards, {entries} entries")?;
    writeln!(
        stdout,
        "{} holders, {} waiters, {ends} remembered ends, {outcomes} pending outcomes",
        holders.len(),
        waiters.len()
    )?;
    for (what, tickets) in [("holds", holders), ("waits", waiters)] {
        for ticket in tickets {
            let text = |name: &str| {
                ticket
                    .get(name)
                    .map(|it| printable_json(&it.to_string()))
                    .unwrap_or_default()
            };
            let token = match text("fencing_token").as_str() {
                "null" => String::new(),
                token => format!(" token {token}"),
            };
            writeln!(
                stdout,
                "{what} {} {} ticket {}{token}",
                text("key"),
                text("owner"),
                text("ticket")
            )?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
