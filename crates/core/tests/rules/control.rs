//! The commands with which operators control the grants, for the scripts and for random operations.

use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use ticketlock_core::control::{ActiveFreeze, Freeze, Notice, PoolChange, Scope};
use ticketlock_core::types::TicketId;

use crate::harness::{SentEvent, ShardHarness};

#[derive(Clone, Debug)]
pub enum Control {
    Freeze(Scope, Duration),
    Thaw(Scope),
    Pool(Arc<str>, PoolChange),
    /// Promotes the waiter at this position.
    Promote(Arc<str>, usize),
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
                Self::Freeze(scope, duration) => {
                    let mut freeze = Freeze::default();
                    (freeze.scope, freeze.notice) = (scope.clone(), notice());
                    (freeze.duration, freeze.unix_time) = (*duration, unix_time);
                    freezes.push(ActiveFreeze::new(Arc::new(freeze), unix_time, now));
                }
                Self::Thaw(scope) => freezes.retain(|it| it.freeze.scope != *scope),
                Self::Pool(key, change) => {
                    return shard
                        .change_pool(key, change.clone(), now, step)
                        .err()
                        .map(|it| format!("{it:?}"));
                }
                Self::Promote(key, position) => {
                    let waiters = shard.get(key, usize::MAX, None, now).waiters;
                    let ticket = waiters.get(*position).map_or(TicketId(0), |it| it.ticket);
                    let promotion = shard.promote(key, ticket, notice(), now, step);
                    return promotion.is_none().then(|| "NoTicket".to_owned());
                }
            }
            shard.set_freezes(&freezes, now, step);
            None
        });
        harness.advance(Duration::ZERO, |_, later, _| sent.extend(later));
        (refusal, sent)
    }

    /// Makes the duration differ from those of all other operations.
    pub fn numbered(&self, number: u64) -> Self {
        match self.clone() {
            Self::Freeze(scope, duration) => Self::Freeze(scope, duration + Duration::from_nanos(number * 8)),
            other => other,
        }
    }
}

/// Returns commands for the keys `a` and `b`.
pub fn any_control() -> impl Strategy<Value = Control> {
    let key = || prop_oneof![3 => Just("a"), 1 => Just("b")].prop_map(Arc::<str>::from);
    let scope = || (0..4_usize).prop_map(|it| Scope::new(["", "a", "a", "b"][it], it == 2));
    let names = ["p", "q", "r", "s", "0", "1"].map(Arc::<str>::from).to_vec();
    let name = || proptest::sample::select(names.clone());
    let members = proptest::sample::subsequence(names[..4].to_vec(), 1..=4).prop_shuffle();
    let change = prop_oneof![
        4 => members.prop_map(|it| PoolChange::Members(it, notice())),
        2 => (1..6_u32).prop_map(|it| PoolChange::Capacity(it, notice())),
        2 => name().prop_map(|it| PoolChange::TakeOut(it, notice())),
        2 => name().prop_map(PoolChange::PutBack),
        1 => Just(PoolChange::Remove),
    ];
    prop_oneof![
        1 => (scope(), 1..4_000_u64).prop_map(|(scope, millis)| Control::Freeze(scope, Duration::from_millis(millis))),
        1 => scope().prop_map(Control::Thaw),
        3 => (key(), change).prop_map(|(key, change)| Control::Pool(key, change)),
        2 => (key(), 0..4_usize).prop_map(|(key, position)| Control::Promote(key, position)),
    ]
}
