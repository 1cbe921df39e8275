//! The commands with which operators control the grants, for the scripts and for random operations.

use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use ticketlock_core::control::{ActiveFreeze, Freeze, FreezeList, Notice, PoolChange, Scope};
use ticketlock_core::job::Forget;
use ticketlock_core::types::TicketId;

use crate::harness::{SentEvent, ShardHarness};

#[derive(Clone, Debug)]
pub enum Control {
    /// Sets or updates the freeze that the named operator has of the scope.
    Freeze(Scope, Arc<str>, Duration),
    Thaw(Scope, Arc<str>),
    Pool(Arc<str>, PoolChange),
    /// Promotes the waiter at this position.
    Promote {
        key: Arc<str>,
        position: usize,
        skips_overtaken: bool,
    },
    Forget(Arc<str>, Forget),
}

pub fn notice() -> Notice {
    Notice::new("op", "why")
}

impl Control {
    /// Returns the reason if nothing was changed, and the events up to the last step that continues this one.
    pub fn run(&self, harness: &mut ShardHarness) -> (Option<String>, Vec<SentEvent>) {
        let unix_time = harness.unix_time();
        let (refusal, mut sent) = harness.change(|shard, now, step| {
            let mut freezes = Vec::from_iter(shard.freezes().cloned());
            match self {
                Self::Freeze(scope, by, duration) => {
                    let freeze = Freeze {
                        scope: scope.clone(),
                        notice: Notice::new(Arc::clone(by), "why"),
                        duration: *duration,
                        unix_time,
                        part_of: None,
                    };
                    freezes.retain(|it| !it.freeze.is_same_as(&freeze));
                    freezes.push(ActiveFreeze::new(Arc::new(freeze), unix_time, now));
                }
                Self::Thaw(scope, by) => freezes.retain(|it| it.freeze.scope != *scope || it.freeze.notice.by != *by),
                Self::Pool(key, change) => {
                    return shard
                        .change_pool(key, change.clone(), now, step)
                        .err()
                        .map(|it| format!("{it:?}"));
                }
                Self::Promote {
                    key,
                    position,
                    skips_overtaken,
                } => {
                    let waiters = shard.get(key, usize::MAX, None, now).waiters;
                    let ticket = waiters.get(*position).map_or(TicketId(0), |it| it.ticket);
                    let promotion = shard.promote(key, ticket, notice(), *skips_overtaken, now, step);
                    return promotion.is_none().then(|| "NoTicket".to_owned());
                }
                Self::Forget(key, what) => {
                    let corrected = shard.forget(key, what, notice(), now, step);
                    return corrected.is_none().then(|| "NoSuccess".to_owned());
                }
            }

            shard.set_freezes(&FreezeList::new(freezes), now, step);
            None
        });

        harness.advance(Duration::ZERO, |_, later, _| sent.extend(later));
        (refusal, sent)
    }

    /// Makes the duration differ from those of all other operations.
    pub fn numbered(&self, number: u64) -> Self {
        match self.clone() {
            Self::Freeze(scope, by, duration) => Self::Freeze(scope, by, duration + Duration::from_nanos(number * 8)),
            other => other,
        }
    }
}

/// Returns commands for the keys `a` and `b`.
pub fn any_control() -> impl Strategy<Value = Control> {
    let key = || prop_oneof![3 => Just("a"), 1 => Just("b")].prop_map(Arc::<str>::from);
    let scope = || (0..4_usize).prop_map(|it| Scope::new(["", "a", "a", "b"][it], it == 2));
    let operator = || prop_oneof![Just("op"), Just("colleague")].prop_map(Arc::<str>::from);
    prop_oneof![
        1 => (scope(), operator(), 1..4_000_u64)
            .prop_map(|(scope, by, millis)| Control::Freeze(scope, by, Duration::from_millis(millis))),
        1 => (scope(), operator()).prop_map(|(scope, by)| Control::Thaw(scope, by)),
        3 => (key(), any_pool_change()).prop_map(|(key, change)| Control::Pool(key, change)),
        2 => (key(), 0..4_usize, any::<bool>())
            .prop_map(|(key, position, skips_overtaken)| Control::Promote { key, position, skips_overtaken }),
        1 => (key(), any_correction()).prop_map(|(key, what)| Control::Forget(key, what)),
    ]
}

pub fn any_pool_change() -> impl Strategy<Value = PoolChange> {
    let names = ["p", "q", "r", "s", "0", "1"].map(Arc::<str>::from).to_vec();
    let name = || proptest::sample::select(names.clone());
    let members = proptest::sample::subsequence(names[..4].to_vec(), 1..=4).prop_shuffle();
    prop_oneof![
        4 => members.prop_map(|it| PoolChange::Members(it, notice())),
        2 => (1..6_u32).prop_map(|it| PoolChange::Capacity(it, notice())),
        2 => name().prop_map(|it| PoolChange::TakeOut(it, notice())),
        2 => name().prop_map(PoolChange::PutBack),
        1 => Just(PoolChange::Remove),
    ]
}

/// Returns corrections for the ids and numbers of the random jobs.
pub fn any_correction() -> impl Strategy<Value = Forget> {
    prop_oneof![
        prop_oneof![Just("monday"), Just("tuesday")].prop_map(|id| Forget::Once(id.into())),
        (0..4_u64).prop_map(Forget::Above),
    ]
}
