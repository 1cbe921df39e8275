//! Goal: compaction keeps all records, with their times.

use ticketlock_core::job::{PackedRun, Run};
use ticketlock_core::record::{ClaimRecord, HolderState};
use ticketlock_core::sharding::ShardCount;
use ticketlock_core::types::{LockSpec, TicketEnd};

use super::super::decode::decode_entry;
use super::super::entry::StoreIdentity;
use super::*;

fn put(ticket: u64) -> Change {
    let mut spec = LockSpec::exclusive("k".repeat(100_000), "ann");
    let ttl = Duration::from_secs(30);
    spec.wait_timeout = Some(ttl);
    let spec = Arc::new(spec);

    Change::PutTicket(Box::new(TicketRecord {
        ticket: TicketId(ticket),
        order: ticket,
        spec: Arc::clone(&spec),
        ttl,
        claims: [ClaimRecord {
            spec,
            attach_number: 0,
            ttl,
            holder_state: HolderState::Unstated,
        }]
        .into(),
        hold: None,
        seen_in: ActivePeriod::default(),
        job: Some(Arc::default()),
        promotion: None,
    }))
}

fn one_shard() -> Option<EntryHeader> {
    Some(EntryHeader::first(StoreIdentity {
        store_id: [0; 16],
        shards: ShardCount::new(1)?,
        base: 0,
    }))
}

/// Goal: the heartbeats during a backup do not copy the records, even if compaction is due.
#[test]
fn compaction_waits_for_a_snapshot() -> Result<(), Box<dyn std::error::Error>> {
    let mut live = LiveRecords::new(&one_shard().ok_or("invalid number of shards")?);
    for number in 0..20 {
        let mut changes = Vec::new();
        let change = put(if number == 0 { 1 } else { 2 });
        live.start_entry(number, 0, Duration::ZERO);
        live.add(0, EncodedChanges::new(0, vec![change]), &mut changes);
        live.finish_entry(changes.len());
    }

    let snapshot = live.snapshot();
    live.start_entry(20, 0, Duration::ZERO);
    live.compact(&mut Vec::new());
    assert!(Arc::ptr_eq(&live.shards, &snapshot.shards), "the records were copied");

    snapshot.encode();
    let mut rewritten = Vec::new();
    live.compact(&mut rewritten);
    assert!(!rewritten.is_empty());
    Ok(())
}

/// Goal: wait start times, jobs, runs and monitored jobs survive the deletion of the entry that first recorded
/// them, whether the ticket is rewritten by a change or by compaction.
#[test]
fn ages_survive_the_deletion_of_old_entries() -> Result<(), Box<dyn std::error::Error>> {
    let mut header = one_shard().ok_or("invalid number of shards")?;
    let mut live = LiveRecords::new(&header);
    let mut journal = Vec::new();

    let mut run = Run::new(
        Arc::new(LockSpec::exclusive("k", "bob")),
        Arc::default(),
        TicketEnd::default(),
    );
    run.number = 5;
    run.unix_seconds = 6;
    run.follows_gap = true;
    let run = Arc::new(PackedRun::new(&run));

    for number in 0..=40 {
        header.active_time = Duration::from_secs(2 * number);
        header.id.number = number;
        header.unix_seconds = 1_000 + number;
        live.start_entry(number, header.unix_seconds, header.active_time);
        let mut commit = vec![put(if number == 0 { 1 } else { 2 })];
        if number == 0 {
            commit.push(Change::PutNumbered(NumberedRecord::Run(Arc::clone(&run))));
        }

        let mut changes = Vec::new();
        let mut entry = Vec::new();
        if live.jobs.update(&[("job".to_owned(), header.unix_seconds)].into()) {
            live.jobs.write(number, &mut changes);
        }
        live.add(0, EncodedChanges::new(0, commit), &mut changes);
        live.compact(&mut changes);
        header.encode(&changes, &mut entry);
        live.finish_entry(entry.len());
        journal.push(entry);
    }
    assert!(live.low() > 1, "the first entries are still needed");

    let mut loaded = LiveRecords::new(&header);
    for entry in journal.iter().skip(live.low() as usize) {
        assert!(decode_entry(entry, |part| loaded.load(part)).is_ok());
    }

    let found = loaded.records(0).ok_or("no records")?;
    let times = found
        .tickets
        .iter()
        .map(|it| (it.record.ticket.0, it.age.as_secs(), it.spent.as_millis()));
    assert_eq!(Vec::from_iter(times), [(1, 40, 79_999), (2, 39, 77_999)]);
    assert!(found.tickets.iter().all(|it| it.record.job.is_some()));
    assert_eq!(found.numbered, [NumberedRecord::Run(run)]);
    assert_eq!(loaded.jobs.times.get("job"), Some(&1_000));
    Ok(())
}
