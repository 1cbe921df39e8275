#!/usr/bin/env python3
"""Checks that the tests detect defects: changes the code so that it violates a guarantee, one defect after the other.

Each defect replaces a text that occurs once in its file. The file is restored afterwards. If the tests run the agent of a changed
client, it is built again after both steps. Names on the command line select defects. The exit status is 1 if the tests do not
detect a defect.
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
# All selected tests pass within this time, also on a busy machine.
HANG_SECONDS = "300"
CORE = ["-p", "ticketlock-core"]
UNSYNCED = [*CORE, "unsynced::"]
STORED_LEASES = [*CORE, "stored_leases::"]
TOKEN_UNLOCKS = [*CORE, "token_unlocks::"]
SERVICE = ["-p", "ticketlock", "-p", "ticketlock-features", "--lib", "--test", "service_faults"]
SESSIONS = ["--workspace", "--test", "long", "session_stuck::"]
STORE = ["--workspace", "--test", "stores", "contract::"]
JOURNAL = ["--workspace", "--test", "stores", "journal::"]
ROLLBACKS = [*JOURNAL[:-1], "rollbacks::"]
BACKGROUND_SYNC = ["--workspace", "--test", "cli", "background_sync::"]
CLIENT = ["-p", "ticketlock-client", "--lib"]
MODEL = [*CLIENT, "model"]
API = ["--workspace", "--test", "api"]
PARTITIONS = ["--workspace", "--test", "long"]
DATABASES = ["--workspace", "--test", "databases", "partitions::"]
COMMAND = ["--workspace", "--test", "cli"]
JOURNEYS = ["--workspace", "--test", "journeys"]
SCENARIOS = ["--workspace", "--test", "client_scenarios"]

# The scenarios and journeys run an agent for each client, which `cargo test` does not build. Python needs no build.
AGENT_BUILDS = {
    "client-rs/": ["cargo", "build", "--locked", "--workspace", "--example", "rust_agent"],
    "clients/typescript/": ["npm", "run", "build", "--prefix", "clients/typescript", "--silent"],
    "clients/java/": ["clients/java/build.sh", TARGET / "clients/java"],
    "clients/go/": ["clients/go/build.sh", TARGET / "clients/go"],
}

RULES = "crates/core/src/shard/"
SHARD = "src/service/shard/"
SESSION = "client-rs/src/session/"

# Name, guarantee, file, text, replacement, tests.
DEFECTS = [
    ("token-reuse", "tokens grow over a restart", RULES + "rules/recover.rs",
     "counter: records.mark,", "counter: records.base,", CORE),
    ("socket-cannot-list", "the socket for operators allows all queries", "src/grpc/server.rs",
     '"ListLocks",', '"ListNothing",', [*COMMAND, "permissions::the_socket"]),
    ("one-allowed-prefix", "a refusal names all allowed prefixes", "src/access/mod.rs",
     "const MESSAGE_BYTES: usize = 400;", "const MESSAGE_BYTES: usize = 4;", [*COMMAND, "permissions::a_refused"]),
    ("restart-hides-overdue", "a job that never runs stays overdue after a restart", "src/store/journal/job_list.rs",
     "self.times = list.times;", "drop(list);", [*COMMAND, "overdue::a_restart"]),
    ("new-job-overdue", "a newly listed job gets its whole time", "src/service/context/monitored_jobs.rs",
     "added: unix_seconds(),", "added: 0,", [*COMMAND, "overdue::a_restart"]),
    ("reload-hides-overdue", "a reload gives a listed job no new time", "src/service/context/monitored_jobs.rs",
     "earlier.get(key.as_str()).copied()", 'earlier.get("").copied()', [*COMMAND, "overdue::each_job"]),
    ("shared-runtime", "a blocked application keeps its locks", "client-rs/src/client/builder.rs",
     "Background::choose(self.handle)", "Background::choose(self.handle.or(Handle::try_current().ok()))",
     ["--workspace", "--test", "client", "runtimes::blocked"]),
    ("shortest-prefix", "a key counts for its longest monitored prefix", "src/telemetry/prefix_tree.rs",
     "node.position.or(longest)", "Option::or(longest, node.position)", [*COMMAND, "prefixes::a_key"]),
    ("freeze-blames-holder", "a holder is not blamed for frozen waiters", "src/service/census.rs",
     "census.waiters > census.frozen_waiters", "census.waiters > 0", [*COMMAND, "prefixes::a_holder"]),
    ("panic-keeps-lock", "`with_lock` unlocks before it passes on a panic", "client-rs/src/client/mod.rs",
     ".catch_unwind() => done,", ".map(Ok) => done,", ["--workspace", "--test", "client", "runtimes::a_panic"]),
    ("recipes-shared-runtime", "a blocked application keeps the locks of its recipes", "crates/recipes/src/locks.rs",
     "store.runtime().unwrap_or_else(Handle::current)", "Handle::current()",
     ["--workspace", "--test", "server", "renewal::blocked"]),
    ("line-reversed", "first in, first out", RULES + "state/ticket_list.rs",
     "self.insert_after(tickets, self.tail.get(), index);", "self.insert_after(tickets, None, index);", CORE),
    ("renewal-forgotten", "an answered renewal is kept", RULES + "rules/lease.rs",
     "hold.promised_end = hold.promised_end.max(hold.lease_end);", "", CORE),
    ("recovery-withdraws", "a recovery keeps a grant whose acknowledgement had no commit", RULES + "state/mod.rs",
     "unacked: self.is_stored_as_unacked(),", "unacked: self.ack_deadline.is_some(),", STORED_LEASES),
    ("dead-waiter-blocks", "a dead waiter gets no long lease from a recovery", RULES + "rules/stored_lease.rs",
     "blocked_for <= PRESUMED_ACK_MAX", "blocked_for <= PRESUMED_ACK_MAX * 100", STORED_LEASES),
    ("renewal-before-commit", "a renewal waits for the commit of its own lease", RULES + "rules/stored_lease.rs",
     "position >= pending.lengths.len()", "position + 1 >= pending.lengths.len()", STORED_LEASES),
    ("renewal-without-entry", "a server that may be replaced confirms no lease by itself", SHARD + "renewals.rs",
     "self.context.is_shared || renew.options.detaches", "renew.options.detaches", [*JOURNAL[:-1], "a_renewal_only"]),
    ("expiry-early", "a lease lasts until its end", RULES + "rules/hold_end.rs",
     "self.kept_until.max(hold.promised_end)", "self.kept_until", CORE),
    ("lease-needs-stream", "a lock with LEASE outlives its stream", RULES + "rules/disconnect.rs",
     "(OnDisconnect::Lease, Some(_)) => Time::NEVER,", "(OnDisconnect::Lease, Some(_)) => now,", CORE),
    ("stream-renews", "with client_renews, an open stream keeps no lock", RULES + "rules/hold_end.rs",
     "self.options.kept_by == KeptBy::StreamAndGrace", "KeptBy::default() == KeptBy::StreamAndGrace", CORE),
    ("kill-unlocks", "the lock of a dead client ends as a loss", RULES + "rules/end.rs",
     "if unlock.options.is_abandoned {\n            self.end_lost_claim", "if false {\n            self.end_lost_claim", CORE),
    ("patience-for-the-dead", "a disconnected waiter gets no more time to acknowledge", RULES + "rules/hold_end.rs",
     ".filter(|claim| claim.stream.is_some());", ";", CORE),
    ("min-hold-ignored", "min_hold keeps others out after an unlock", RULES + "rules/end.rs",
     "self.start_lock_delay(index, &hold, Duration::ZERO, step);", "", CORE),
    ("unseen-grant-blocks", "a request that was given up does not block its key", RULES + "rules/lock_delay.rs",
     "hold.min_hold_end = now;", "", [*CORE, "unsent_grants::"]),
    ("freeze-restarted", "a restart keeps the end of a manual hold", RULES + "operators/manual.rs",
     "left(&self.tickets[index].spec) {", "left(&self.tickets[index].spec).filter(|_| false) {", CORE),
    ("slot-shared", "permit slots are unique during a lock-delay", RULES + "rules/lock_delay.rs",
     "self.reserve_slot(key_index, slot);", "let _ = slot;", CORE),
    ("pause-missing", "nothing is granted while forgotten leases run", RULES + "rules/grant.rs",
     " || self.pause_end.is_some() {", " {", UNSYNCED),
    ("pause-too-short", "the pause after a power loss lasts for the whole bound", "src/service/context/mod.rs",
     "end: clock.now().after(bound),", "end: clock.now().after(bound / 2),", BACKGROUND_SYNC),
    ("witness-of-any-boot", "the witness of another boot proves nothing", "src/store/file/witness.rs",
     "bytes == self.encode(newest)", "bytes[..ID_BYTES] == self.encode(newest)[..ID_BYTES]", BACKGROUND_SYNC),
    ("owner-in-doubt", "a holder with an identity renews by its token during a pause", "src/service/mod.rs",
     "Ok(view.holder.map(",
     "let doubt = self.shards.for_key(key).peek(|it| it.is_token_in_doubt(key, token))?; Ok(view.holder.filter(|_| !doubt).map(",
     BACKGROUND_SYNC),
    ("rollback-pause-short", "the pause after a rollback outlasts the forgotten leases", "src/store/journal/rollback.rs",
     "Some(self.stopped_at.after(longest))", "Some(self.stopped_at.after(longest / 2))", ROLLBACKS),
    ("rollback-pause-dropped", "the next server continues the pause after a rollback", "src/store/journal/rollback.rs",
     ".max(stored)", ".max(stored.and(None))", ROLLBACKS),
    ("success-unsynced", "the success of a job is synced", RULES + "mod.rs",
     "self.sync_lasting_changes(earlier_changes, steps);",
     "self.sync_lasting_changes(earlier_changes, steps); steps.needs_sync &= self.runs_below(\"\").next().is_none();", UNSYNCED),
    ("sigterm-hides-revoke", "a run names its revoke, also after a SIGTERM", "src/cli/lock/release.rs",
     "ending.stops.contains(&Stop::Revoked)", "ending.stops == [Stop::Revoked]",
     [*COMMAND, "record::a_sigterm_does_not_hide_a_revoke"]),
    ("freeze-ignored", "no grant during a freeze", RULES + "rules/grant.rs",
     "cursor.is_some() && self.freezes.contains(", "cursor.is_none() && self.freezes.contains(", CORE),
    ("freeze-prolonged", "a restart keeps the end of a freeze", "crates/core/src/control.rs",
     "freeze.duration.saturating_sub(passed)", "freeze.duration.max(passed)", CORE),
    ("freeze-in-one-shard", "a freeze applies to all shards", "src/service/control/freezes.rs",
     "self.shards.iter().skip(1);", "self.shards.iter().skip(1_000);", [*COMMAND, "pools::definitions"]),
    ("hour-skipped", "a repeated hour has its own id", "src/config/values.rs",
     '"%FT%H%:z"', '"%FT%H"', [*COMMAND, "periods::"]),
    ("freeze-shortened", "--at-least shortens no freeze", "src/grpc/operators/control/freezes.rs",
     "fields.at_least.is_none()", "true", [*COMMAND, "freezes::the_longest"]),
    ("reservation-takes-all", "a reservation leaves the other members", "src/grpc/operators/operator.rs",
     "manual_mode(fields.permits,", "manual_mode(0,", [*COMMAND, "pools::reservations"]),
    ("member-shared", "a member that is added again has one holder", RULES + "operators/pools.rs",
     "if !is_removed || is_taken(member.slot) {", "if !is_removed || is_taken(u32::MAX) {", CORE),
    ("shrinking-ignored", "holders fit into the largest capacity since their grants", RULES + "operators/members.rs",
     "u64::from(permits) <= state.available(occupied)", "true", CORE),
    ("member-reused", "the member that was free for the longest time is chosen", RULES + "state/pool_state.rs",
     "self.free.iter().map(|free| free.slot)", "self.free.iter().rev().map(|free| free.slot)", CORE),
    ("promotion-forgotten", "a promoted ticket stays first after a restart", RULES + "rules/extras.rs",
     "self.set_promotion(index, promotion);", "drop(promotion);", CORE),
    ("pools-stay-behind", "freezes and pools follow a move", "crates/core/src/partition.rs",
     "if self.has_definitions && owner", "if false && owner", DATABASES),
    ("late-commit", "the time of a commit is part of max_hold", RULES + "rules/release.rs",
     "granted.ttl = granted.ttl.min(left);", "", CORE),
    ("grant-expires-unsent", "a grant does not expire before it is sent", RULES + "rules/grant.rs",
     "hold.unsent_grants += 1;", "", CORE),
    ("repeat-takes-ticket", "a repeated request has one effect", RULES + "rules/lock.rs",
     "found => found,", "_ => None,", CORE),
    ("timer-misplaced", "the earliest timer fires first", RULES + "state/timer_heap.rs",
     "(self.entries[child] < entry).then_some(child)", "(self.entries[child] < entry).then_some(child).filter(|_| false)", CORE),
    ("step-unbounded", "the size of a step is bounded", RULES + "rules/timers.rs",
     " || step.changes.len() >= changes_end", "", CORE),
    ("release-early", "nothing is sent before its commit", SHARD + "commit.rs",
     "if changes == 0 && queue.waiting_syncs == 0 && !self.context.is_shared {", "if true {", SERVICE),
    ("later-commit-released", "a commit does not release the steps of later ones", SHARD + "commit_queue.rs",
     "if oldest.number > durable {", "if oldest.number > 2 * durable {", [*SERVICE, "overlapping"]),
    ("detach-forgotten", "a client that leaves during a failure leaves nothing behind", SHARD + "recover.rs",
     "let detach = subscriber.detached.map(", "let detach = None.map(", SERVICE),
    ("store-fell-back", "tokens grow although the store has lost changes", SHARD + "recover.rs",
     "if acquired.records.mark < mark {", "if false {", SERVICE),
    ("stale-page", "a watch misses nothing without a resync", SHARD + "watcher.rs",
     "if progress.snapshot_number != snapshot_number {", "if false {", SERVICE),
    ("unread-unbounded", "a client that does not read is ended", SHARD + "event_queue.rs",
     "unread.events > self.events_max", "false", SESSIONS),
    ("fence-open", "an earlier writer of a shard cannot commit", "src/store/journal/writer.rs",
     "if current != Some(&epoch) {", "if false && current != Some(&epoch) {", STORE),
    ("entry-unconfirmed", "another entry confirms a repeated one", "src/store/journal/writer.rs",
     "while is_repeated {", "while false && is_repeated {", JOURNAL),
    ("silence-ignored", "a server without its store stops being active", "src/store/journal/writer.rs",
     "self.confirmed_at.after(SILENCE_MAX)", "self.confirmed_at.after(SILENCE_MAX * 4)", JOURNAL),
    ("take-over-early", "a standby waits for two seconds of silence", "src/store/journal/take_over.rs",
     "now.since(since) >= silence", "now.since(since) >= silence / 8", JOURNAL),
    ("marks-not-raised", "tokens grow although entries are lost", "src/store/journal/counters.rs",
     "Some(_) => mark + SECOND,", "Some(_) => mark,", JOURNAL),
    ("dead-client-kept", "restarts do not extend the lease of a dead client", RULES + "rules/recover.rs",
     "now.before(time_between(&records.periods, period))", "now.before(time_between(&records.periods, period) / 1_000_000)", JOURNAL),
    ("start-deducted", "a slow start does not shorten leases", "src/store/journal/writer.rs",
     "self.serving_since = self.clock.now();", "self.serving_since = self.clock.now().before(Duration::from_secs(9));", JOURNAL),
    ("overload-unnoticed", "renewals do not wait long behind new locks", SHARD + "admission.rs",
     "} else if store.is_overloaded(", "} else if false && store.is_overloaded(", JOURNAL),
    ("moving-granted", "a prefix that is being moved takes no new locks", SHARD + "admission.rs",
     "owner.moving_to.is_none() || ", "true || ", [*PARTITIONS, "cancelled"]),
    ("moved-early", "a prefix is only moved when it is unused", "src/service/partition.rs",
     "if usages.iter().any(|usage| usage.is_in_use) {", "if false && usages.iter().any(|usage| usage.is_in_use) {", [*PARTITIONS, "cancelled"]),
    ("moved-tokens", "tokens grow over a move", SHARD + "admission.rs",
     "rules.continue_after(assignment.last_token);", "rules.continue_after(0);", [*PARTITIONS, "in_postgres"]),
    ("store-changed", "a client notices another store", SESSION + "events.rs",
     "if is_new_store && entry.was_sent {", "if false && is_new_store && entry.was_sent {", CLIENT),
    ("clock-drift", "clocks may differ by 1 %", SESSION + "state.rs",
     "let until = sent + ttl.saturating_sub(ttl / 50);", "let until = sent + ttl;", MODEL),
    ("heartbeat-too-old", "a heartbeat renews only what the server knew", SESSION + "state.rs",
     "entry.granted_as_of = None;", "", CLIENT),
    ("shorter-lease", "a client counts the shorter lease", SESSION + "events.rs",
     "map_or(ttl, |left| ttl.min(*left))", "map_or(ttl, |_| ttl)", CLIENT),
    ("counted-from-answer", "a lease counts from when its renewal was sent", SESSION + "events.rs",
     "let sent = self.sent_at(heartbeat.as_of);", "let sent = Some(now);", MODEL),
    ("unacked-lease", "an unacknowledged grant is not worth a full lease", SESSION + "events.rs",
     "if is_immediate { ttl } else { ttl.min(ack_timeout) }", "ttl", MODEL),
    ("unlock-once", "an unlock is repeated after a cut connection", SESSION + "events.rs",
     "self.send_unlock(id, &unlock);", "", MODEL),
    ("unconfirmed-kept", "a lock that is given up ends on the server", SESSION + "events.rs",
     "self.start_unlock(PendingUnlock {", "0; drop::<PendingUnlock<C>>(PendingUnlock {", MODEL),
    ("unread-responses", "clients that do not read cannot fill the memory", "src/grpc/net/body_limits.rs",
     ".is_full(unread,", ".is_full(unread.min(1),", [*API, "unread"]),
    ("incomplete-requests", "clients that do not finish their requests cannot fill the memory", "src/grpc/net/body_limits.rs",
     "incomplete.add(data.len());", "", API),
    ("deadlock-unnoticed", "a deadlock is refused if its requests arrive at the same time", SHARD + "deadlock.rs",
     "request.number <= latest.number", "request.number < latest.number - 1", [*API, "deadlock::"]),
    ("restore-without-assignment", "restored partitions get the newest assignment", "src/store/journal/database.rs",
     "if is_older && !was_used(&present.assignment) {", "if is_older {\n return Ok(());\n } else if false {", DATABASES),
    ("restore-lowers-tokens", "tokens grow over a restore", "src/store/journal/counters.rs",
     "now.max(of_original).saturating_add", "now.min(of_original).saturating_add", ["--lib", "counters"]),
    ("revoke-forgotten", "the deadline of a revoke survives a restart", "src/store/journal/encode.rs",
     "= &extras.revoke {", "= extras.revoke.as_ref().filter(|_| false) {", [*COMMAND, "revoke::"]),
    ("invitation-lost", "simultaneous invitations lose nothing", "src/cli/setup/access_file.rs",
     "FlockOperation::LockExclusive", "FlockOperation::LockShared", [*COMMAND, "setup::simultaneous"]),
    ("authority-unlimited", "the authority of `init` is limited to its names", "src/cli/setup/certificates.rs",
     "if addresses.is_empty() {", "if false {", [*COMMAND, "setup::the_authority"]),
    ("invitation-inherited", "a command under a lock does not get the invitation", "src/cli/supervisor/start.rs",
     ".env_remove(INVITATION_VARIABLE)", "", [*COMMAND, "setup::the_variable"]),
    ("invitation-unchecked", "a damaged invitation is refused", "src/access/invitation.rs",
     "stated != checksum(content)", "stated.is_empty()", [*COMMAND, "setup::a_line"]),
    ("rule-outlives-removal", "a removed rule ends what it has allowed", "src/access/stream.rs",
     ".is_none_or(|it| !Arc::ptr_eq(it, &rules))", ".is_none()", [*API, "removed_rules::"]),
    ("outcome-forgotten", "a grant that is withdrawn after a restart passes its outcome on", RULES + "rules/recover.rs",
     "has_outcome.then(|| record.token.0.saturating_sub(1))", "has_outcome.then_some(ticket.ticket.0)", CORE),
    ("returned-waiter-skipped", "a waiter that has returned is not skipped", RULES + "rules/lock.rs",
     "self.keys[key].queue.stop_skipping(&self.tickets, index);", "", CORE),
    ("times-restarted", "a restart does not start min_hold again", "src/store/journal/live.rs",
     "Change::PutDelay(_) => Some(self.active_time),", "", [*COMMAND, "jobs::min_hold"]),
    ("revoke-ends-delay", "the deadline of a revoke does not shorten min_hold", RULES + "rules/extras.rs",
     "ForceReply::AlreadyReleased", "shard.force_unlock(&due.key, token, by, message, Duration::ZERO, step)",
     [*CORE, "revokes::"]),
    ("miss-unrecorded", "a job whose wait times out leaves a record", RULES + "rules/end.rs",
     "self.record_end_without_run(index, &end, cause, step);", "", CORE),
    ("miss-beside-run", "a retry replaces the miss of its request", RULES + "rules/lock.rs",
     "self.delete_earlier_miss(&request.spec, step);", "", CORE),
    ("revoke-unnamed", "a run names the revoke that has stopped it", RULES + "rules/runs.rs",
     "revoked: interruption.revoked,", "revoked: interruption.revoked.and(None),", CORE),
    ("once-waiter-runs", "a waiter does not run a job that has succeeded", RULES + "rules/jobs.rs",
     "let is_obsolete = self.check_waiter(index).is_some();", "let is_obsolete = false;", CORE),
    ("failure-counts", "a failed job runs again", "crates/core/src/job.rs",
     "status == OutcomeStatus::Success", "status != OutcomeStatus::Lost", CORE),
    ("older-replaces", "a lower sequence does not replace a higher one", RULES + "rules/jobs.rs",
     "[key.queue.newest(), key.holders.head()]", "[key.holders.head()]", CORE),
    ("runs-forgotten", "runs survive a restart", RULES + "rules/extras.rs",
     "runs.push(run)", "drop(run)", CORE),
    ("reentry-succeeds", "a re-entry cannot undo the failure of a job", RULES + "rules/extras.rs",
     "extras.job_outcome.map(Box::new)", "None", CORE),
    ("at-work-forgotten", "a crashed job does not count as detached after a restart", RULES + "rules/extras.rs",
     "claim.holder_state = state;", "let _ = (claim, state);", TOKEN_UNLOCKS),
    ("detach-unsynced", "a power loss does not undo a detach", RULES + "rules/token_unlocks.rs",
     "self.sync_step(step);", "", TOKEN_UNLOCKS),
    ("unlock-forgotten", "a holder learns of somebody else's unlock after a restart", RULES + "rules/extras.rs",
     "self.index_unlock(unlock)", "drop(unlock)", TOKEN_UNLOCKS),
    ("unlock-id-ignored", "only the same unlock counts as a repetition", RULES + "rules/token_unlocks.rs",
     "earlier.unlock_id == unlock_id", "earlier.unlock_id.is_some()", TOKEN_UNLOCKS),
    ("other-program-blamed", "a forgotten lock is not blamed on another program", SESSION + "events.rs",
     "Ok(LostReason::Disconnected.into())", "Ok(LostReason::Unlocked.into())", [*CLIENT, "a_forgotten_lock"]),
    ("cause-forgotten", "a retry gets the same cause after a restart", RULES + "rules/extras.rs",
     "end.cause = Some(cause)", "drop((end, cause))", CORE),
    ("ids-few", "a key remembers 1,000 ids", RULES + "state/run_memory.rs",
     "ids > self.limits.ids_per_key_max", "ids > 20", CORE),
    ("memory-unfair", "the identity with the most makes room", RULES + "state/fair_budget.rs",
     "core::cmp::Reverse(*total)", "core::cmp::Reverse(0)", CORE),
    ("moved-runs-new", "a move does not make old runs look new", RULES + "state/run_memory.rs",
     "run.unix_seconds", "0", CORE),
    ("correction-undone", "a move undoes no correction", RULES + "operators/corrections.rs",
     "refuses_less(&run.job, &known.job)", "run.job != known.job", CORE),
    ("stale-number", "a move back brings no higher number back", RULES + "operators/corrections.rs",
     "shard.lower_earlier_runs(key, step)", "()", CORE),
    ("members-forgotten", "further members stay taken after a restart", RULES + "rules/extras.rs",
     "self.add_further_members(number, members)", "drop((number, members))", CORE),
    ("removed-member-blocks", "a new named member is granted at once", RULES + "state/pool_state.rs",
     "!self.pool.is_numbered", "false", CORE),
    ("numbered-pool-exceeded", "a numbered pool grants nothing beyond its size", RULES + "state/pool_state.rs",
     "!self.pool.is_numbered", "true", CORE),
    ("capacity-stalls", "a stated capacity does not stall replaced members", RULES + "operators/members.rs",
     "self.vacant_slot(state, capacity).is_some()", "false", CORE),
    ("out-forgotten", "a member that is out stays out", RULES + "operators/pools.rs",
     "removed.push(member.clone())", "()", CORE),
    ("overtaken-granted", "no skipped overtaken ticket is granted", RULES + "operators/promotions.rs",
     "overtaken.iter().take(SKIPPED_MAX).rev()", "overtaken.iter().take(SKIPPED_MAX)", CORE),
    ("rollback-not-shown", "show names the commit of the latest success", "src/cli/read/state.rs",
     "describe_record(key, &details.jobs, &runs)", "describe_record(key, &details.jobs, &[])", [*COMMAND, "have_their_versions"]),
    ("free-in-delay", "a free key would be granted", RULES + "reads/details.rs",
     "Availability::LockDelay", "Availability::Free", CORE),
    ("restore-lacks-runs", "a restored partition copies the runs that it has received", "crates/core/src/partition.rs",
     "self.run_transfers.extend(received.iter().cloned())", "()", CORE),
    ("runs-stay-behind", "runs follow a moved prefix", "src/service/partition.rs",
     "rules.import_runs(runs, now, steps)", "rules.import_runs(&runs[..0], now, steps)", [*DATABASES[:-1], "partitions::runs"]),
    ("many-sessions", "the sessions of a connection are limited", "src/grpc/locks/streams.rs",
     "Some(self.connection.session_count())", "None", API),
    ("sync-error-forgotten", "nothing counts as durable after a failed sync in the background", "src/store/file/log_sync.rs",
     "if result.is_ok() {", "if true {", ["-p", "ticketlock", "-p", "ticketlock-features", "--lib", "log_sync::"]),
    ("gap-in-log", "locks survive a power loss after a failed sync", "src/store/file/database.rs",
     "if newest > progress {", "if false {", ["--workspace", "--test", "stores", "file::"]),
    ("start-unconfirmed", "a command only starts with a confirmed lease", "client-rs/src/lock/guard.rs",
     "status.lost_reason.is_some() || has_lease(status)", "true || has_lease(status)",
     ["--workspace", "--test", "client", "a_command_that_could_not_start_in_time"]),
    ("newest-again", "a pause does not reverse deployments", "src/cli/args/lock.rs",
     "self.newest && self.sequence.is_none()", "false", JOURNEYS),
    ("failure-as-success", "the history has the result of the command", "src/cli/lock/release.rs",
     "0 => Outcome::success(),", "0..=127 => Outcome::success(),", JOURNEYS),
    ("cancelled-waiter-stays", "a signal for the supervisor ends the wait", "src/cli/supervisor/relay.rs",
     "let _ = kill_process(parent, signal);", "let _ = (kill_process, parent, signal);", [*COMMAND, "cancellations::a_signal"]),
    ("clean-up-cut-short", "with --tree, a cancelled job can finish its clean-up", "src/cli/supervisor/mod.rs",
     "time + CLEAN_UP_TIME <= now", "time <= now + CLEAN_UP_TIME", [*COMMAND, "cancellations::tree_waits"]),
    ("python-forgets-once", "a job in Python does not run after its success", "clients/python/src/ticketlock/_options.py",
     "            once=once,\n", "            once=once and f\"{once}{id(self)}\",\n", JOURNEYS),
    ("journey-last-first", "requests are granted in the order of the queue", RULES + "rules/lock.rs",
     "self.keys[key].queue.push_back(&mut self.tickets, index);",
     "self.tickets[index].order = 0; self.keys[key].queue.insert_by_order(&mut self.tickets, index);", JOURNEYS),
    ("journey-not-promoted", "a promoted request is granted first", RULES + "state/mod.rs",
     "Some(promotion) => -promotion.number.cast_signed(),", "Some(_) => self.order.cast_signed(),", JOURNEYS),
    ("journey-no-lock-delay", "lock_delay keeps others out", RULES + "rules/end.rs",
     "None => self.tickets[index].spec.lock_delay,", "None => Duration::ZERO,", JOURNEYS),
    ("journey-early-revoke", "a revoked lock lasts until its deadline", RULES + "rules/extras.rs",
     "now.after(revoke.within)", "now", JOURNEYS),
    ("journey-late-revoke", "a revoked lock ends at its deadline", RULES + "rules/extras.rs",
     "now.after(revoke.within)", "now.after(revoke.within * 60)", JOURNEYS),
    ("journey-no-pause", "nothing is granted in the pause after a power loss", RULES + "rules/unsynced.rs",
     "self.pause_end = Some(until);", "self.pause_end = Some(until.min(self.now));", JOURNEYS),
    ("journey-all-detached", "only a detached lock succeeds by its token alone", RULES + "rules/token_unlocks.rs",
     "HolderState::AtWork => true,", "HolderState::AtWork => false,", JOURNEYS),
    ("journey-unlock-unheard", "an unlock by somebody else is a loss", RULES + "rules/token_unlocks.rs",
     "request_id: claim.spec.request_id,", "request_id: None,", JOURNEYS),
    ("journey-no-record", "each job leaves one record", RULES + "rules/end.rs",
     "self.record_end_without_run(index, &end, cause, step);", "", JOURNEYS),
    ("rust-lease-late", "a lease in Rust counts from its request", SESSION + "events.rs",
     "Self::extend_lease(entry, sent, guaranteed);", "Self::extend_lease(entry, sent.map(|_| now), guaranteed);",
     [*SCENARIOS, "rust::a_lease_counts_from_its_request"]),
    ("python-crash-succeeds", "a crashed job in Python is no success", "clients/python/src/ticketlock/_options.py",
     "reports_detach=True", "reports_detach=False",
     [*SCENARIOS, "python::only_a_detached_job_succeeds_by_its_token"]),
    ("python-foreign-unlock", "another's unlock is a loss in Python", "clients/python/src/ticketlock/_ticket.py",
     "response.released_by == _api.RELEASED_BY_OTHER", "False",
     [*SCENARIOS, "python::a_repeated_unlock_knows_who_has_released"]),
    ("typescript-crash-succeeds", "a crashed job in TypeScript is no success", "clients/typescript/src/options.ts",
     "reportsDetach: true", "reportsDetach: false",
     [*SCENARIOS, "typescript::only_a_detached_job_succeeds_by_its_token"]),
    ("typescript-foreign-unlock", "another's unlock is a loss in TypeScript", "clients/typescript/src/unlocks.ts",
     'releasedBy === "OTHER"', 'releasedBy === "OTHER" && !isRepeated',
     [*SCENARIOS, "typescript::a_repeated_unlock_knows_who_has_released"]),
    ("java-crash-succeeds", "a crashed job in Java is no success", "clients/java/src/main/java/io/ticketlock/LockOptions.java",
     "setReportsDetach(true)", "setReportsDetach(false)",
     [*SCENARIOS, "java::only_a_detached_job_succeeds_by_its_token"]),
    ("java-token-outcome", "an unlock by token in Java reports its outcome", "clients/java/src/main/java/io/ticketlock/Client.java",
     ".setOutcome(outcome)", "", [*SCENARIOS, "java::only_a_detached_job_succeeds_by_its_token"]),
    ("java-foreign-unlock", "another's unlock is a loss in Java", "clients/java/src/main/java/io/ticketlock/Ticket.java",
     "ReleasedBy.RELEASED_BY_OTHER", "ReleasedBy.UNRECOGNIZED",
     [*SCENARIOS, "java::a_repeated_unlock_knows_who_has_released"]),
    ("go-crash-succeeds", "a crashed job in Go is no success", "clients/go/ticket.go",
     "ReportsDetach: true", "ReportsDetach: false",
     [*SCENARIOS, "go::only_a_detached_job_succeeds_by_its_token"]),
    ("go-token-outcome", "an unlock by token in Go reports its outcome", "clients/go/client.go",
     "Outcome: outcome, ", "", [*SCENARIOS, "go::only_a_detached_job_succeeds_by_its_token"]),
    ("go-foreign-unlock", "another's unlock is a loss in Go", "clients/go/ticket.go",
     "response.ReleasedBy == pb.ReleasedBy_RELEASED_BY_OTHER", "false",
     [*SCENARIOS, "go::a_repeated_unlock_knows_who_has_released"]),
    ("python-waits-for-disk", "time limits in Python hold while the disk hangs", "clients/python/src/ticketlock/_session.py",
     "self.requests.fail_overdue(now)", "pass", [*SCENARIOS, "python::a_hanging_disk"]),
    ("python-leaves-hanging-disk", "a hanging call in Python costs no other lock", "clients/python/src/ticketlock/_connection.py",
     "self.session.test_server(self._main.silent_since)", "pass", [*SCENARIOS, "python::a_hanging_disk"]),
    ("python-lease-late", "a lease in Python counts from its request", "clients/python/src/ticketlock/_leases.py",
     "sent + length * LEASE_PART", "now + length * LEASE_PART",
     [*SCENARIOS, "python::a_lease_counts_from_its_request"]),
    ("typescript-lease-late", "a lease in TypeScript counts from its request", "clients/typescript/src/leases.ts",
     "certainUntil(sentAt, leaseMs),", "certainUntil(now, leaseMs),",
     [*SCENARIOS, "typescript::a_lease_counts_from_its_request"]),
    ("java-lease-late", "a lease in Java counts from its request", "clients/java/src/main/java/io/ticketlock/Leases.java",
     "Clock.after(sent, certainPart(length))", "Clock.after(now, certainPart(length))",
     [*SCENARIOS, "java::a_lease_counts_from_its_request"]),
    ("go-lease-late", "a lease in Go counts from its request", "clients/go/leases.go",
     "after(sent, certainPart(length))", "after(now, certainPart(length))",
     [*SCENARIOS, "go::a_lease_counts_from_its_request"]),
]


def build(command):
    built = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if built.returncode:
        sys.exit(f"{command[0]} has failed to build the code:\n{built.stdout[-2000:]}{built.stderr[-2000:]}")


def build_agent(file, tests):
    """Builds the agent that contains the file, if the tests run agents."""
    if "client_scenarios" not in tests and "journeys" not in tests:
        return
    for folder, command in AGENT_BUILDS.items():
        if file.startswith(folder):
            build(command)


def run_tests(tests):
    """Returns True if the tests detect the defect, and the name of the first failed test."""
    command = ["cargo", "test", "--locked", *tests]
    # Compiles first, because the time limit is only for tests that hang.
    build([*command, "--no-run"])
    # With many threads and without shrinking, a failure does not wait for the long random tests.
    variables = os.environ | {"RUST_TEST_THREADS": "16", "PROPTEST_MAX_SHRINK_ITERS": "0", "TICKETLOCK_ALL_CASES": "1"}
    options = {"cwd": ROOT, "env": variables, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL, "text": True}
    with subprocess.Popen(["timeout", HANG_SECONDS, *command], start_new_session=True, **options) as tests:
        failed = next((line.split()[1] for line in tests.stdout if line.endswith(" ... FAILED\n")), None)
        if failed:
            os.killpg(tests.pid, signal.SIGKILL)
    return tests.returncode != 0, failed or ("a test hangs" if tests.returncode == 124 else "")


def main():
    if subprocess.run(["git", "diff", "--quiet"], cwd=ROOT).returncode:
        sys.exit("commit your changes first, so that nothing is lost if this is interrupted")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("interrupted"))
    for name, _, file, old, _, _ in DEFECTS:
        if (count := (ROOT / file).read_text().count(old)) != 1:
            sys.exit(f"{name}: the text occurs {count} times in {file}")
    missed = []
    for name, guarantee, file, old, new, tests in DEFECTS:
        if sys.argv[1:] and name not in sys.argv[1:]:
            continue
        path = ROOT / file
        text = path.read_text()
        began = time.monotonic()
        try:
            path.write_text(text.replace(old, new))
            build_agent(file, tests)
            found, test = run_tests(tests)
        finally:
            path.write_text(text)
            # Otherwise, later tests would still run the agent with the defect.
            build_agent(file, tests)
        missed += [] if found else [name]
        print(f"{'noticed' if found else 'MISSED '} {name:<22} {time.monotonic() - began:5.0f} s  {guarantee}  [{test}]", flush=True)
    sys.exit(f"missed: {', '.join(missed)}" if missed else 0)


if __name__ == "__main__":
    main()
