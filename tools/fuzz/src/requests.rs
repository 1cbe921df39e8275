//! Decodes bytes as each request of the API, converts it to a command, and applies valid commands to a shard.

use std::ops::RangeInclusive;
use std::time::Duration;

use prost::Message;
use ticketlock::internals::config::limits::Limits;
use ticketlock::internals::grpc::admin_requests;
use ticketlock::internals::grpc::requests::{self, ValidatedRenewal};
use ticketlock::internals::status::ApiError;
use ticketlock_core::command::{Command, LockRequest, Renew, Unlock};
use ticketlock_core::control::POOL_CAPACITY;
use ticketlock_core::output::Step;
use ticketlock_core::record::Records;
use ticketlock_core::recovery::Recovery;
use ticketlock_core::types::{Mode, OnDisconnect, Stream, StreamId, StreamKind, Time, Token};
use ticketlock_core::{Config, Shard};
use ticketlock_proto::v1::{self, session_call::Call};
use tonic::{Code, Status};

/// Tickets and tokens are below this number.
const NUMBER_END: u64 = 1 << 53;
/// Bound: the length of error messages, which must not repeat long values from the request.
const MESSAGE_BYTES_MAX: usize = 256;
/// The time of all commands.
const NOW: Time = Time(1_000_000_000);

/// Tries to decode the bytes as every type of request.
pub(crate) fn run(bytes: &[u8]) {
    let mut handler = RequestHandler::new();
    decode(bytes, |it| handler.lock(it));
    decode(bytes, |it| handler.try_lock(it));
    decode(bytes, |it| handler.unlock(it));
    decode(bytes, |it| handler.renew(&it));
    decode(bytes, |it| handler.get(&it));
    decode(bytes, |it| handler.list(&it));
    decode(bytes, |it: v1::WatchLocksRequest| handler.prefix(&it.prefix));
    decode(bytes, |it| handler.session(it));
    decode(bytes, |it| handler.force(&it));
    decode(bytes, |_: v1::GetServerInfoRequest| {});
    decode(bytes, |_: v1::BackupRequest| {});
}

/// Passes the message to `handle` if it can be decode. Encoding and decoding it again must return the same message.
fn decode<M: Message + Default + PartialEq + std::fmt::Debug>(bytes: &[u8], handle: impl FnOnce(M)) {
    let Ok(message) = M::decode(bytes) else { return };
    let decoded_again = M::decode(message.encode_to_vec().as_slice());
    assert_eq!(
        decoded_again.as_ref(),
        Ok(&message),
        "encoding and decoding has changed the message"
    );
    handle(message);
}

/// The validation of a server with its default limits, and a shard that processes the valid commands.
struct RequestHandler {
    limits: Limits,
    shard: Shard,
}

impl RequestHandler {
    fn new() -> Self {
        Self {
            limits: Limits::default(),
            shard: Shard::recover(Config::default(), Records::default(), Recovery::at(NOW)),
        }
    }

    fn apply(&mut self, command: Command) {
        let mut step = Step::new(|| 0);
        self.shard.apply(command, NOW, &mut step);
        self.shard.release_step(&mut step, || NOW, |_| {});
        self.shard.check_invariants();
    }

    fn lock(&mut self, request: v1::LockRequest) {
        let accepted = accepted(requests::lock_request(request, &self.limits));
        self.apply_lock(accepted, StreamKind::Plain);
    }

    fn apply_lock(&mut self, request: Option<LockRequest>, kind: StreamKind) {
        let Some(mut request) = request else { return };
        self.check_lock(&request);
        let id = StreamId(1);
        request.stream = Some(Stream { id, kind });
        self.apply(Command::Lock(request));
    }

    fn try_lock(&mut self, request: v1::TryLockRequest) {
        let Some(request) = accepted(requests::try_lock_request(request, &self.limits)) else {
            return;
        };
        self.check_lock(&request);
        assert_eq!(
            request.spec.wait_timeout,
            Some(Duration::ZERO),
            "`TryLock` must not wait"
        );
        self.apply(Command::TryLock(request));
    }

    fn unlock(&mut self, request: v1::UnlockRequest) {
        let accepted = accepted(requests::unlock_request(request, &self.limits));
        self.apply_unlock(accepted);
    }

    fn apply_unlock(&mut self, unlock: Option<Unlock>) {
        let Some(unlock) = unlock else { return };
        self.check_name("key", &unlock.key, self.limits.key_bytes_max);
        assert!(
            unlock.token.is_some() || unlock.request_id.is_some(),
            "the unlock has neither token nor request id"
        );
        assert!(unlock.token.is_none_or(is_token), "invalid token: {:?}", unlock.token);
        assert!(
            unlock.outcome.note.len() <= self.limits.note_bytes_max,
            "the note is too long"
        );
        self.apply(Command::Unlock(unlock));
    }

    fn renew(&mut self, request: &v1::RenewRequest) {
        let Some(items) = accepted(requests::renew_request(request.clone(), &self.limits)) else {
            return;
        };
        assert_eq!(items.len(), request.items.len(), "the number of results");
        items.into_iter().for_each(|item| self.apply_renew(item));
    }

    fn apply_renew(&mut self, item: ValidatedRenewal) {
        let ValidatedRenewal::Valid(renew) = item else { return };
        let Renew { key, token, ttl, .. } = &renew;
        self.check_name("key", key, self.limits.key_bytes_max);
        assert!(is_token(*token), "invalid token: {token}");
        check_range("ttl", *ttl, self.limits.ttl_min..=self.limits.ttl_max);
        self.apply(Command::Heartbeat(vec![renew.clone()]));
        self.apply(Command::Renew(renew));
    }

    fn get(&self, request: &v1::GetLockRequest) {
        accepted(requests::key(&request.key, &self.limits));
        self.page("waiters_limit", request.waiters_limit);
    }

    fn list(&self, request: &v1::ListLocksRequest) {
        self.prefix(&request.prefix);
        self.page("page_size", request.page_size);
        self.page("waiters_limit", request.waiters_limit);
        if let Some(Some(after)) = accepted(requests::page_token(&request.page_token, &self.limits)) {
            assert!(
                after.len() <= self.limits.key_bytes_max,
                "the page token is not a valid key"
            );
        }
    }

    fn page(&self, field: &'static str, value: u32) {
        let size = accepted(requests::result_limit(
            field,
            value,
            self.limits.page_default,
            &self.limits,
        ));
        assert!(
            size.is_none_or(|size| (1..=self.limits.page_max).contains(&size)),
            "{field}"
        );
    }

    fn prefix(&self, prefix: &str) {
        accepted(requests::prefix(prefix, &self.limits));
    }

    fn session(&mut self, request: v1::SessionRequest) {
        let hello = request.hello.unwrap_or_default();
        let Some(owner) = accepted(requests::owner(&hello.owner, &self.limits)) else {
            return;
        };
        for call in request.calls {
            match call.call {
                Some(Call::Lock(mut request)) => {
                    let accepted = accepted(requests::take_lock(owner.clone(), &mut request, &self.limits));
                    self.apply_lock(accepted, StreamKind::Session);
                }
                Some(Call::Unlock(mut request)) => {
                    let accepted = accepted(requests::take_unlock(owner.clone(), &mut request, &self.limits));
                    self.apply_unlock(accepted);
                }
                Some(Call::Renew(item)) => {
                    if let Some(item) = accepted(requests::renew_item(&owner, &item, &self.limits)) {
                        self.apply_renew(item);
                    }
                }
                Some(Call::Get(request)) => self.get(&request),
                Some(Call::List(request)) => self.list(&request),
                None => {}
            }
        }
    }

    fn force(&mut self, request: &v1::ForceUnlockRequest) {
        let Some(force) = accepted(admin_requests::force_request(request, &self.limits)) else {
            return;
        };
        self.check_name("reason", &force.reason, self.limits.reason_bytes_max);
        assert!(
            force.by.len() <= self.limits.reason_bytes_max,
            "the name of the operator is too long"
        );
        assert!(is_token(force.target), "invalid token: {}", force.target);
        self.apply(Command::ForceUnlock {
            key: force.key,
            token: force.target,
            by: force.by,
            message: force.reason,
        });
    }

    fn check_lock(&self, request: &LockRequest) {
        let (spec, limits) = (&request.spec, &self.limits);
        self.check_name("key", &spec.key, limits.key_bytes_max);
        self.check_name("owner", &spec.owner, limits.owner_bytes_max);
        if let Mode::Permits { permits, capacity } = spec.mode {
            let highest = if capacity == POOL_CAPACITY { permits } else { capacity };
            let is_valid = (1..=capacity).contains(&permits) && highest <= limits.permits_max;
            assert!(is_valid, "{permits} of {capacity}");
        }
        let lease = limits.ttl_min..=limits.ttl_max;
        check_range("ttl", Some(request.ttl), lease.clone());
        check_range("max_hold", spec.max_hold, lease);
        check_range("min_hold", Some(spec.min_hold), Duration::ZERO..=limits.ttl_max);
        check_range(
            "lock_delay",
            Some(spec.lock_delay),
            Duration::ZERO..=limits.lock_delay_max,
        );
        if let OnDisconnect::Grace(grace) = spec.on_disconnect {
            check_range("grace", Some(grace), Duration::ZERO..=limits.grace_max);
        }
        let bytes: usize = spec.metadata.iter().map(|(name, value)| name.len() + value.len()).sum();
        assert!(bytes <= limits.metadata_bytes_max, "{bytes} bytes of metadata");
        let names = spec.metadata.iter().map(|(name, _)| name);
        assert!(names.is_sorted(), "the metadata is not sorted");
    }

    fn check_name(&self, what: &str, name: &str, bytes_max: usize) {
        assert!((1..=bytes_max).contains(&name.len()), "{what} of {} bytes", name.len());
        assert!(!name.chars().any(char::is_control), "{what} {name:?}");
    }
}

fn check_range(what: &str, span: Option<Duration>, range: RangeInclusive<Duration>) {
    assert!(span.is_none_or(|span| range.contains(&span)), "{what}: {span:?}");
}

fn is_token(token: Token) -> bool {
    (1..NUMBER_END).contains(&token.0)
}

/// Returns the value if the request was accepted. Otherwise, checks that the error blames the client, names the field and is
/// short.
fn accepted<T>(result: Result<T, ApiError>) -> Option<T> {
    let failure = match result {
        Ok(accepted) => return Some(accepted),
        Err(failure) => failure,
    };
    let message = failure.to_string();
    let is_named = failure
        .sent_metadata()
        .get("field")
        .is_some_and(|field| message.starts_with(field));
    assert!(is_named && message.len() <= MESSAGE_BYTES_MAX, "{failure:?}");
    let status = Status::from(failure);
    let is_client_error = matches!(status.code(), Code::InvalidArgument | Code::Unimplemented);
    assert!(is_client_error, "{status:?}");
    None
}
