//! Runs all fuzz targets with each seed, and with mutations of it. This needs no fuzzer, and the inputs are the same in each run,
//! unless `FUZZ_SEED` is set to another number.

#![expect(clippy::print_stderr, reason = "a failure must name its input")]

use std::path::{Path, PathBuf};
use std::thread;

use ticketlock::internals::service::IdSource;
use ticketlock_fuzz::seeds;

/// The number of mutations of each file.
const MUTATIONS: u32 = 2_000;
/// Bound: the length of a mutated input, because mutations can duplicate and concatenate their inputs.
const BYTES_MAX: usize = 1_024;

/// Goal: no input violates the invariants of the file store's decoders.
#[test]
fn records() {
    replay("records", ticketlock_fuzz::records);
}

/// Goal: the seeds have the present format. Otherwise, their mutations would never reach the decoders of the fields.
#[test]
fn the_seeds_of_records_are_valid() {
    for (path, bytes) in seeds::files()
        .iter()
        .filter(|(path, _)| path.starts_with("corpus/records"))
    {
        let name = path.to_string_lossy();
        assert_eq!(ticketlock_fuzz::is_loadable(bytes), !name.contains("/bad-"), "{name}");
    }
}

/// Goal: no input violates the invariants of the request validation.
#[test]
fn requests() {
    replay("requests", ticketlock_fuzz::requests);
}

/// Goal: no text violates the invariants of the parsers.
#[test]
fn configuration() {
    replay("configuration", ticketlock_fuzz::configuration);
}

/// Goal: no text violates the invariant of the parser of invitations.
#[test]
fn invitations() {
    replay("invitations", ticketlock_fuzz::invitations);
}

/// Goal: no input violates the invariants of workload identities.
#[test]
fn jwts() {
    replay("jwts", ticketlock_fuzz::jwts);
}

fn replay(target: &str, run: fn(&[u8])) {
    let seed = seed();
    eprintln!("{target}: seed {seed}");
    // Sorted, so that the mutations do not depend on the order in the source code.
    let mut files = seeds::files();
    files.sort();
    let workers = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for worker in 0..workers {
            let files = &files;
            scope.spawn(move || {
                for (path, bytes) in files.iter().skip(worker).step_by(workers) {
                    replay_file(target, run, path, bytes, seed, files);
                }
            });
        }
    });
}

/// The mutations of a file depend on its name, but not on the thread that processes it, and hardly on the other files.
fn replay_file(target: &str, run: fn(&[u8]), path: &Path, bytes: &[u8], seed: u64, files: &[(PathBuf, Vec<u8>)]) {
    let name = path.to_string_lossy();
    let corpus = files.iter().filter(|(other, _)| other.parent() == path.parent());
    let corpus: Vec<&Vec<u8>> = corpus.map(|(_, bytes)| bytes).collect();
    let random = IdSource::seeded(
        name.bytes()
            .fold(seed, |state, byte| IdSource::seeded(state ^ u64::from(byte)).draw()),
    );
    for mutation in 0..=MUTATIONS {
        let bytes = if mutation == 0 {
            bytes.to_vec()
        } else {
            let other = corpus.get(below(&random, corpus.len()));
            mutate(&random, bytes, other.map_or(&[], |other| other))
        };
        let report = PanicReport {
            target,
            name: &name,
            mutation,
            seed,
            bytes: &bytes,
        };
        run(&bytes);
        drop(report);
    }
}

/// Prints the current input if the target panics.
struct PanicReport<'a> {
    target: &'a str,
    name: &'a str,
    mutation: u32,
    seed: u64,
    bytes: &'a [u8],
}

impl Drop for PanicReport<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            let hex: String = self.bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            let (target, name, mutation, seed) = (self.target, self.name, self.mutation, self.seed);
            eprintln!("{target}: {name}, mutation {mutation} of seed {seed}: {hex}");
        }
    }
}

/// Changes the input. There are only a few small changes, so that most of the input keeps its meaning.
fn mutate(random: &IdSource, bytes: &[u8], other: &[u8]) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    for _ in 0..=random.draw().trailing_zeros().min(4) {
        let at = below(random, bytes.len() + 1);
        let end = (at + 1 + below(random, 16)).min(bytes.len());
        let one = bytes.get_mut(at);
        match (below(random, 16), one) {
            (0..=4, Some(byte)) => *byte ^= 1 << below(random, 8),
            (5 | 6, Some(byte)) => *byte = random_byte(random),
            (7, Some(byte)) => *byte = byte.wrapping_add(1),
            (8, Some(byte)) => *byte = byte.wrapping_sub(1),
            (9, _) => bytes.insert(at, random_byte(random)),
            (10, _) => drop(bytes.drain(at..end)),
            (11, _) => {
                let part: Vec<u8> = bytes.iter().copied().take(end).skip(at).collect();
                bytes.splice(at..at, part);
            }
            (12, _) => bytes.truncate(at),
            (13, _) => {
                let extremes = [&[0][..], &[0x7f], &[0x80], &[0xff; 2], &[0xff; 9]];
                let extreme = extremes.get(below(random, extremes.len())).copied().unwrap_or_default();
                bytes.splice(at..end, extreme.iter().copied());
            }
            (14, _) => {
                bytes.truncate(at);
                bytes.extend(other.iter().skip(below(random, other.len() + 1)));
            }
            // Concatenated Protocol Buffers messages are merged.
            _ => bytes.extend(other),
        }
    }
    bytes.truncate(BYTES_MAX);
    bytes
}

/// Returns the seed of the random numbers, which is fixed unless `FUZZ_SEED` is set.
fn seed() -> u64 {
    let value = std::env::var("FUZZ_SEED").ok();
    value.map_or(8476, |text| text.parse().expect("FUZZ_SEED is a number"))
}

/// Returns a random number below `end`. The distribution is not exactly uniform, but this does not matter here.
fn below(random: &IdSource, end: usize) -> usize {
    usize::try_from(random.draw() % (end.max(1) as u64)).unwrap_or_default()
}

fn random_byte(random: &IdSource) -> u8 {
    (random.draw() >> 56) as u8
}
