//! An operator who moves prefixes, takes locks by hand, and replaces the database with backups.

use std::rc::Rc;
use std::time::Duration;

use anyhow::Context as _;
use ticketlock::internals::service::IdSource;
use ticketlock::internals::store::journal::{Backup, Database, DriverError};
use ticketlock_client::platform::Clock as _;
use tokio::time::{sleep, timeout};

use super::database::{Access, Tables};
use super::{KEYS, PARTITIONS, TTL, World, connect};
use crate::clock::SimClock;
use crate::journal::SimJournal;

const PREFIXES: [&str; 3] = ["a/", "a/b/", "c/"];
/// The end of a manual hold is rounded down to a second.
const ROUNDING: Duration = Duration::from_millis(1_100);
/// The time for one action. The operator gives up afterwards, and does not know its result.
const PATIENCE: Duration = Duration::from_secs(6);

pub(super) async fn run(world: Rc<World>) -> turmoil::Result {
    let operator = Operator {
        ids: IdSource::seeded(world.random.next_u64()),
        world,
    };
    sleep(Duration::from_secs(1)).await;
    while operator.world.has_faults() {
        match operator.world.random.below(16) {
            0 => operator.replace_database().await?,
            1..=4 => timeout(PATIENCE, operator.hold()).await.unwrap_or(Ok(()))?,
            _ => operator.move_prefix().await,
        }
        sleep(operator.world.random.duration_below(Duration::from_secs(1))).await;
    }
    Ok(())
}

struct Operator {
    world: Rc<World>,
    ids: IdSource,
}

impl Operator {
    fn open(&self, partition: &'static str) -> Database<Access> {
        let process = SimJournal::of_process(u32::MAX, self.world.new_random());
        self.world.tables.borrow().open(partition, process)
    }

    async fn hold(&self) -> anyhow::Result<()> {
        let (world, key) = (&self.world, self.world.choose(&KEYS));
        let (client, duration) = (
            connect(world, "operator", &PARTITIONS).await,
            Duration::from_secs(world.choose(&[2, 3, 12])),
        );
        let until = SimClock.now() + duration - ROUNDING;
        if client
            .hold(key, duration, "test", "operator")
            .await
            .is_ok_and(|it| it.is_held)
        {
            world.observer.note(&format!("{key} is held by hand until {until:?}"));
            world.observer.holds(
                key,
                &format!("hand until {until:?}"),
                until.saturating_sub(SimClock.now()),
            )?;
        }
        Ok(())
    }

    /// Acts as `ticketlock move` does, but may not wait for the end.
    async fn move_prefix(&self) {
        let (prefix, target) = (self.world.choose(&PREFIXES), self.world.choose(&PARTITIONS));
        let (database, observer) = (self.open(""), &self.world.observer);
        let work = async {
            let started = database.partition()?.change(|it| it.start_move(prefix, target)).await?;
            observer.note(&format!("move {prefix} {target}: {started:?}"));
            if database.hand_over_without_server(prefix, &self.ids).await? {
                observer.note(&format!("{prefix} was handed over without a server"));
            }
            anyhow::Ok(())
        };
        // Each step may fail, and the operator may stop after any of them.
        let _ = timeout(self.world.random.duration_below(PATIENCE * 2), work).await;
    }

    /// Takes the backups at different times, and restores them in any order after all servers have stopped.
    async fn replace_database(&self) -> anyhow::Result<()> {
        let (world, mut backups) = (&self.world, Vec::new());
        let started_at = SimClock.now();
        for partition in self.shuffled_partitions() {
            let Ok(Ok(backup)) = timeout(PATIENCE, self.backup(partition)).await else {
                return Ok(());
            };
            backups.push((partition, backup));
            self.move_prefix().await;
        }
        world.is_stopped.set(true);
        // The backups do not contain the latest locks, so their leases have to end.
        sleep(TTL + Duration::from_millis(100)).await;
        while let Err(error) = self.restore_into_new_database(&backups).await {
            // A fault can hide the result of a write. The restore reports that, and the operator begins again.
            if !matches!(error.downcast_ref(), Some(DriverError::Unknown(_))) {
                return Err(error);
            }
        }
        world.jobs.forget_runs();
        world.controls.forget_rounds_since(started_at);
        world.is_stopped.set(false);
        Ok(())
    }

    async fn restore_into_new_database(&self, backups: &[(&str, Vec<u8>)]) -> anyhow::Result<()> {
        let world = &self.world;
        *world.tables.borrow_mut() = Tables::default();
        for partition in self.shuffled_partitions() {
            let (_, bytes) = backups
                .iter()
                .find(|it| it.0 == partition)
                .context("each has a backup")?;
            let mut backup = Backup::read(bytes)?;
            // The operator has already waited for the leases.
            backup.pause = Duration::ZERO;
            self.open(partition).restore(&mut backup, &self.ids).await?;
            world
                .observer
                .note(&format!("{partition} is restored above {}", backup.tokens_above));
        }
        Ok(())
    }

    async fn backup(&self, partition: &'static str) -> anyhow::Result<Vec<u8>> {
        let client = connect(&self.world, "operator", &[partition]).await;
        let (mut parts, mut backup) = (client.backup().await?, Vec::new());
        while let Some(part) = parts.next().await? {
            backup.extend(part);
        }
        Ok(backup)
    }

    fn shuffled_partitions(&self) -> [&'static str; 2] {
        let mut partitions = PARTITIONS;
        partitions.rotate_left(usize::from(self.world.random.below(2) == 0));
        partitions
    }
}
