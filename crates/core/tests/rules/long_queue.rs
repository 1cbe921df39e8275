//! Goal: waiters that return to a long queue in any order learn their exact positions, also while others leave it.

use std::time::Duration;

use ticketlock_core::Config;
use ticketlock_core::command::{Command, Unlock};
use ticketlock_core::output::Event;
use ticketlock_core::types::{LockSpec, Mode, OnDisconnect, StreamKind};

use crate::harness::{ShardHarness, request, request_id};

const WAITERS: u8 = 100;

/// Sends or repeats a request, and returns its position, or `None` for a grant.
fn join(harness: &mut ShardHarness, number: u8, mode: Mode) -> Option<u64> {
    let mut request = request(LockSpec {
        request_id: Some(request_id(number)),
        on_disconnect: OnDisconnect::Grace(Duration::from_secs(600)),
        mode,
        ..LockSpec::exclusive("k", number.to_string())
    });
    request.stream = Some(harness.new_stream(StreamKind::Plain));
    let (_, events) = harness.apply(Command::Lock(request));
    events.into_iter().find_map(|(_, event)| match event {
        Event::Queued(queued) => Some(queued.position),
        _ => None,
    })
}

#[test]
fn positions_are_exact_after_a_restart() {
    let mut harness = ShardHarness::new(Config::default());
    assert_eq!(join(&mut harness, 0, Mode::Shared), None);
    let mut expected: Vec<u8> = (1..=WAITERS).collect();
    for &number in &expected {
        join(&mut harness, number, Mode::Exclusive);
    }

    harness.restart();
    // The queue skips all waiters now.
    harness.advance(Config::default().recovery_grace * 2, |_, _, _| {});

    for number in (0..u32::from(WAITERS)).map(|it| (it * 37 % u32::from(WAITERS)) as u8 + 1) {
        let position = expected.iter().position(|it| *it == number).unwrap();
        assert_eq!(join(&mut harness, number, Mode::Exclusive), Some(position as u64));
        if number % 3 == 0 {
            harness.apply(Command::Unlock(Unlock {
                key: "k".into(),
                owner: number.to_string().into(),
                token: None,
                request_id: Some(request_id(number)),
                ..Unlock::default()
            }));
            expected.remove(position);
            expected.push(number + WAITERS);
            join(&mut harness, number + WAITERS, Mode::Exclusive);
        }
    }

    harness.drain();
}
