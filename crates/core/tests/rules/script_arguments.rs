//! Converts the arguments in the scripts into requests and commands.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::{Command, LockRequest};
use ticketlock_core::control::{POOL_CAPACITY, PoolChange, Scope};
use ticketlock_core::job::{Forget, Job};
use ticketlock_core::options::LockOptions;
use ticketlock_core::types::{EventOptions, KeptBy, LockSpec, Mode, OnDisconnect, Outcome, OutcomeStatus, SameOwner};

use crate::control::{Control, notice};
use crate::harness::{START, request, request_id};

/// The arguments of a command: `name` or `name=value`.
pub struct Arguments<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> Arguments<'a> {
    pub fn parse(words: impl Iterator<Item = &'a str>) -> Self {
        Self(words.map(|word| word.split_once('=').unwrap_or((word, ""))).collect())
    }

    pub fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub fn text(&self, name: &str, default: &'a str) -> &'a str {
        self.0.get(name).copied().unwrap_or(default)
    }

    pub fn number(&self, name: &str) -> Option<u64> {
        self.0.get(name).map(|value| value.parse().unwrap())
    }

    pub fn duration(&self, name: &str) -> Option<Duration> {
        self.0.get(name).map(|value| duration(value))
    }
}

pub fn duration(text: &str) -> Duration {
    match text.strip_suffix("ms") {
        Some(millis) => Duration::from_millis(millis.parse().unwrap()),
        None => Duration::from_secs(text.trim_end_matches('s').parse().unwrap()),
    }
}

pub fn control(command: &str, argument: &str, key: Arc<str>, options: &Arguments<'_>) -> Control {
    let scope = Scope::new(options.text("prefix", "k"), options.has("exact"));
    let change = match argument.split_once('=').unwrap_or_default() {
        ("members", names) => PoolChange::Members(names.split(',').map(Arc::from).collect(), notice()),
        ("capacity", number) => PoolChange::Capacity(number.parse().unwrap(), notice()),
        ("out", name) => PoolChange::TakeOut(name.into(), notice()),
        ("back", name) => PoolChange::PutBack(name.into()),
        _ => PoolChange::Remove,
    };

    match command {
        "freeze" => Control::Freeze(scope, options.text("by", "op").into(), duration(argument)),
        "thaw" => Control::Thaw(scope, options.text("by", "op").into()),
        "promote" => Control::Promote {
            key,
            position: argument.parse().unwrap(),
            skips_overtaken: options.has("skip"),
        },
        "forget" => match options.number("above") {
            Some(number) => Control::Forget(key, Forget::Above(number)),
            None => Control::Forget(key, Forget::Once(options.text("once", "").into())),
        },
        _ => Control::Pool(key, change),
    }
}

pub fn outcome(options: &Arguments<'_>) -> Outcome {
    let status = match options.text("outcome", "") {
        "success" => OutcomeStatus::Success,
        "lost" => OutcomeStatus::Lost,
        "failure" => OutcomeStatus::Failure,
        _ => OutcomeStatus::Unspecified,
    };
    Outcome {
        status,
        note: options.text("note", "").to_owned(),
    }
}

pub fn with_options(mut command: Command, arguments: &Arguments<'_>) -> Command {
    match &mut command {
        Command::Lock(request) | Command::TryLock(request) => request.options = lock_options(arguments),
        Command::Unlock(unlock) => {
            unlock.is_max_hold_reached = arguments.has("overtime");
            unlock.is_stopped = arguments.has("stopped");
            unlock.is_abandoned = unlock.outcome.status == OutcomeStatus::Lost;
        }
        _ => {}
    }
    command
}

fn lock_options(arguments: &Arguments<'_>) -> LockOptions {
    let job = Job {
        once: arguments.0.get("once").map(|it| Arc::from(*it)),
        sequence: arguments.number("sequence"),
    };
    LockOptions {
        ack_patience: arguments.duration("patience").unwrap_or_default(),
        job: (arguments.has("job") || job.has_conditions()).then(|| Arc::new(job)),
        outlives_stream: arguments.text("on", "release") != "release",
        leaves_queue_at: arguments.duration("leave").map(|time| START.after(time)),
        kept_by: match arguments.text("kept", "") {
            "grace" => KeptBy::Grace,
            "nothing" => KeptBy::Nothing,
            _ => KeptBy::StreamAndGrace,
        },
        ..LockOptions::default()
    }
}

pub fn lock_request(name: &str, options: &Arguments<'_>) -> LockRequest {
    let number = |name| options.number(name).map(|number| number as u32);
    let mode = match (options.has("shared"), number("permits")) {
        (true, _) => Mode::Shared,
        (_, Some(permits)) => Mode::Permits {
            permits,
            capacity: number("of").unwrap_or(POOL_CAPACITY),
        },
        _ => Mode::Exclusive,
    };
    let on_disconnect = match options.text("on", "release") {
        "release" | "default" => OnDisconnect::Release,
        "lease" => OnDisconnect::Lease,
        grace => OnDisconnect::Grace(duration(grace)),
    };
    let same_owner = match (options.has("reenter"), options.has("refuse")) {
        (true, _) => SameOwner::Reenter,
        (_, true) => SameOwner::Refuse,
        _ => SameOwner::Wait,
    };
    let events = options.has("events");

    let spec = LockSpec {
        request_id: options.number("id").map(|id| request_id(id as u8)),
        mode,
        on_disconnect,
        same_owner,
        wait_timeout: options.duration("wait"),
        lock_delay: options.duration("delay").unwrap_or_default(),
        max_hold: options.duration("max"),
        min_hold: options.duration("min").unwrap_or_default(),
        newest: options.has("newest"),
        ..LockSpec::exclusive(
            options.text("key", "k"),
            options.text("owner", name.trim_end_matches(char::is_numeric)),
        )
    };

    LockRequest {
        attach_number: options.number("attach").unwrap_or_default(),
        attach_only: options.has("only"),
        detect_deadlock: false,
        client_tickets: None,
        ttl: options.duration("ttl").unwrap_or(Duration::from_secs(30)),
        events: EventOptions {
            queue_updates: events,
            contended: events,
            expiring: events,
        },
        ..request(spec)
    }
}
