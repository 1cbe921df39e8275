//! Measures the time per step of the locking rules: lock and unlock of a free key, a hand-off to the next waiter, and the
//! expiry of many leases. No cost may grow with the number of waiters or keys.
//!
//! `rules pairs CLIENT OTHER-KEYS ROUNDS`, `rules hand-offs CLIENT WAITERS ROUNDS` and `rules expiry CLIENT LEASES 1` print the
//! nanoseconds per step. `scripts/bench.sh` also counts instructions: the difference between two runs with different ROUNDS is the
//! cost of the additional steps. This works without annotations in the code, so inlining and symbol names cannot distort it.

mod load;

use std::io::Write as _;
use std::time::Instant;

use load::{Client, Load};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [operation, client, size, rounds] = arguments.as_slice() else {
        return Err("usage: rules pairs|hand-offs|expiry plain|session SIZE ROUNDS".into());
    };
    let client: Client = client.parse()?;
    let (size, rounds): (u32, u32) = (size.parse()?, rounds.parse()?);
    let nanos = match operation.as_str() {
        "pairs" => {
            let mut load = Load::with_held_keys(size);
            let nanos = nanoseconds_per_step(rounds, || load.lock_and_unlock(client));
            assert_eq!((load.holders(), load.waiters()), (size.into(), 0));
            nanos
        }
        "hand-offs" => {
            let mut load = Load::with_waiters(client, size);
            let nanos = nanoseconds_per_step(rounds, || load.hand_off(client));
            assert_eq!((load.holders(), load.waiters()), (1, size.into()));
            nanos
        }
        "expiry" => {
            let mut load = Load::with_held_keys(size);
            let started = Instant::now();
            load.expire_all();
            started.elapsed().as_nanos() / u128::from(size)
        }
        _ => return Err(format!("unknown operation: {operation}").into()),
    };
    writeln!(std::io::stdout(), "{nanos}")?;
    Ok(())
}

/// Runs the step this number of times, and returns the average nanoseconds per step.
fn nanoseconds_per_step(rounds: u32, mut step: impl FnMut()) -> u128 {
    // Warms up caches, and lets tables grow to their final size.
    for _ in 0..1_000 {
        step();
    }
    let started = Instant::now();
    for _ in 0..rounds {
        step();
    }
    started.elapsed().as_nanos() / u128::from(rounds.max(1))
}
