//! Chooses the key and the options of a request.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fastrand::Rng;
use ticketlock_history::Mode;

use crate::clock::NOON;
use crate::table::{RequestOption, TABLE, Values};
use crate::traveller::Interface;

/// Each option can occur on each key, but the table makes it more likely on one of them.
pub const KEY_NAMES: [&str; 5] = ["plain", "job", "deploy", "rollout", "pool"];
/// A further key, whose requests a power loss may remove.
const UNSYNCED_KEY: &str = "unsynced";
/// A request with one of these is synced before it is answered.
const LASTING_OPTIONS: [&str; 7] = [
    "once",
    "sequence",
    "record_run",
    "reenter_last",
    "newest",
    "min_hold",
    "lock_delay",
];
/// The permits of a semaphore.
const CAPACITY: u32 = 3;
/// The members that the pool can have at different times. All of them can be in use, because a removed one stays with its holder.
const MEMBER_NAMES: u32 = 5;
/// The capacity of a request with `member_below`.
pub const STATED_CAPACITY: u32 = 2;
/// About this many requests of a round draw the same job id.
const REQUESTS_PER_ID: u64 = 16;
/// A mistyped sequence number is too high by this much, so the next deployments are skipped.
pub const MISTYPED_BY: u64 = 60;
/// The job of the command. It answers like an agent, for as long as it runs. Its owner can begin with an identity.
const JOB: &str = r#"
echo "${TICKETLOCK_OWNER#*/} granted $TICKETLOCK_FENCING_TOKEN"
while read -r question name outcome; do
  case $question in
    slot) echo "$name slot $TICKETLOCK_SLOT" ;;
    members) echo "$name members $TICKETLOCK_MEMBERS" ;;
    lease) echo "$name lease 0" ;;
    finish) echo "$name finished $outcome"; if [ "$outcome" = success ]; then exit 0; fi; exit 3 ;;
  esac
done
exit 4"#;
/// The start of a job that ends with the status 0 if it gets a signal.
const TRAPS: &str = r#"
for signal in TERM HUP USR1; do trap "echo ${TICKETLOCK_OWNER#*/} stopping $signal; exit 0" $signal; done"#;
pub const JOB_FAILED: i32 = 3;
pub const CONFLICT_CODE: i32 = 79;
pub const SKIP_CODE: i32 = 80;

/// The keys of a round. Each round has its own, so that their history is complete.
pub struct Keys {
    round: u64,
    has_unsynced_key: bool,
    /// Job ids and sequence numbers grow with this.
    requests: AtomicU64,
}

impl Keys {
    pub fn new(round: u64, has_unsynced_key: bool) -> Self {
        Self {
            round,
            has_unsynced_key,
            requests: AtomicU64::new(0),
        }
    }

    pub fn all(&self) -> impl Iterator<Item = String> {
        let unsynced = self.has_unsynced_key.then_some(UNSYNCED_KEY);
        KEY_NAMES.into_iter().chain(unsynced).map(|name| self.key(name))
    }

    pub fn key(&self, name: &str) -> String {
        format!("round-{}/{name}", self.round)
    }
}

pub struct Plan {
    /// Identifies the request in the output of its program and in the history.
    pub name: String,
    pub interface: Interface,
    pub key: String,
    pub options: Vec<&'static RequestOption>,
    pub ttl: Duration,
    pub work: Duration,
    pub permits: u32,
    pub job_id: String,
    pub sequence: u64,
}

impl Plan {
    pub fn draw(interface: Interface, keys: &Keys, random: &mut Rng) -> Self {
        let is_unsynced = keys.has_unsynced_key && interface != Interface::Command && random.u32(..3) == 0;
        let key = if is_unsynced {
            UNSYNCED_KEY
        } else {
            random.choice(KEY_NAMES).expect("a key")
        };
        let number = keys.requests.fetch_add(1, Ordering::Relaxed);
        let mut plan = Self {
            name: format!("{interface:?}-{}-{number}", keys.round),
            interface,
            key: keys.key(key),
            options: draw_options(interface, key, random),
            ttl: Duration::from_millis(if random.bool() { 1_500 } else { 3_000 }),
            work: Duration::from_millis(random.u64(10..200)),
            permits: if random.u32(..4) == 0 { 2 } else { 1 },
            job_id: format!("id-{}", (number + random.u64(..REQUESTS_PER_ID)) / REQUESTS_PER_ID),
            sequence: number + random.u64(..20),
        };
        if plan.has("detach") {
            // The judge counts this lease from the request, so it has to outlast the wait.
            plan.ttl = Duration::from_secs(if random.bool() { 4 } else { 8 });
            // The server takes back a grant that is not acknowledged within a second.
            plan.work = Duration::from_millis(if random.u32(..3) == 0 { 50 } else { 1_200 });
        }
        // Some requests name the id of `--every` themselves, as hosts do that have not changed over yet.
        if plan.has("every") || random.u32(..10) == 0 {
            plan.job_id = NOON.date().to_string();
        }
        if plan.has("mistyped") {
            plan.sequence += MISTYPED_BY;
        }
        if plan.has("long_work") {
            plan.work = Duration::from_millis(1_700);
        }
        plan
    }

    pub fn has(&self, name: &str) -> bool {
        let wanted = TABLE.option(name);
        self.options.iter().any(|option| option.name == wanted.name)
    }

    pub fn once(&self) -> Option<&str> {
        let has_id = self.has("once") || self.has("every");
        has_id.then_some(&self.job_id)
    }

    pub fn sequence(&self) -> Option<u64> {
        self.has("sequence").then_some(self.sequence)
    }

    /// Returns true if the server decides by earlier successes, and has to remember this one.
    pub fn depends_on_runs(&self) -> bool {
        self.once().is_some() || self.has("sequence")
    }

    pub fn is_recorded(&self) -> bool {
        let asks_for_record = self.has("record_run") || self.has("reenter_last");
        self.interface == Interface::Command || asks_for_record || self.depends_on_runs()
    }

    /// Returns true if the program neither says when it detaches a lock, nor identifies its unlocks by token.
    pub fn states_nothing(&self) -> bool {
        self.interface.is_api() && !self.has("states_facts")
    }

    pub fn is_always_synced(&self) -> bool {
        self.interface == Interface::Command || LASTING_OPTIONS.iter().any(|name| self.has(name))
    }

    pub fn is_deployment(&self) -> bool {
        self.has("newest") || self.has("sequence")
    }

    pub fn reenters(&self) -> bool {
        self.has("reenter") || self.has("reenter_last")
    }

    pub fn wants_members(&self) -> bool {
        self.has("member") || self.has("member_below")
    }

    pub fn mode(&self) -> Mode {
        if self.has("permits") || self.wants_members() {
            Mode::Permits {
                permits: self.permits,
                capacity: if self.wants_members() { MEMBER_NAMES } else { CAPACITY },
            }
        } else if self.has("shared") {
            Mode::Shared
        } else {
            Mode::Exclusive
        }
    }

    /// Returns the time that an option such as `max_hold` sets, if the request has it.
    pub fn time(&self, name: &str) -> Option<Duration> {
        let (_, milliseconds) = TABLE.option(name).agent.split_once('=').expect("an option with a time");
        let time = Duration::from_millis(milliseconds.parse().expect("a number"));
        self.has(name).then_some(time)
    }

    pub fn values(&self) -> Values {
        Values::default()
            .with("name", &self.name)
            .with("key", &self.key)
            .with("ttl", self.ttl.as_millis())
            .with("permits", self.permits)
            .with("id", &self.job_id)
            .with("sequence", self.sequence)
    }

    /// Returns the command `lock` for an agent.
    pub fn agent_line(&self) -> String {
        let wait = self.time("wait").or(self.time("no_wait"));
        let wait = wait.map_or("-".to_owned(), |wait| wait.as_millis().to_string());
        let values = self.values();
        let options = self.options.iter().flat_map(|option| values.fill(option.agent));
        let options: Vec<String> = options.filter(|word| !word.starts_with("wait=")).collect();
        let ttl = self.ttl.as_millis();
        format!("lock {} {} {ttl} {wait} {}", self.name, self.key, options.join(" "))
    }

    /// Returns the arguments of `ticketlock`, and the same as a text without the job.
    pub fn command_line(&self) -> (Vec<String>, String) {
        let arguments_with = |job: &str| {
            let values = self.values().with("job", job);
            let mut arguments = vec!["lock".to_owned(), self.key.clone()];
            arguments.extend(self.options.iter().flat_map(|option| values.fill(option.command)));
            if !self.has("detach") && !self.has("shell") {
                arguments.extend(["--", "sh", "-c", job].map(str::to_owned));
            }
            arguments
        };
        let traps = if self.has("exits_on_signal") { TRAPS } else { "" };
        (
            arguments_with(&format!("{traps}{JOB}")),
            arguments_with("JOB").join(" "),
        )
    }
}

fn draw_options(interface: Interface, key: &str, random: &mut Rng) -> Vec<&'static RequestOption> {
    let mut candidates: Vec<&RequestOption> = TABLE.options.iter().collect();
    candidates.retain(|option| key != UNSYNCED_KEY || !LASTING_OPTIONS.contains(&option.name));
    // Otherwise, the earlier one of two options that exclude each other would always win.
    random.shuffle(&mut candidates);
    let mut options: Vec<&RequestOption> = Vec::new();
    for candidate in candidates {
        let is_drawn = random.u32(..100) < candidate.chance(interface, key);
        if is_drawn && options.iter().all(|option| option.fits_with(candidate)) {
            options.push(candidate);
        }
    }
    options.sort_by_key(|option| option.name);
    options
}
