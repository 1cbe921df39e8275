//! Goal: in each client, work and its locks end together, also for a leader and with several keys.
//!
//! These tests control `run` and its relatives through a *work agent*. NAME is the name of a call.
//!
//! ```text
//! run NAME KEY OPTION…        starts the call in the background
//! many NAME KEY,KEY… OPTION…  the same for several keys; `-` is the empty list
//! lead NAME KEY OPTION…       the same for a leader
//!                             Options: ttl=MS, wait=MS, deadline=MS (for the whole call), max_hold=MS, once=ID, sequence=NUMBER,
//!                             label=TEXT (metadata),
//!                             shared, reentrant (except in Rust), inside=OTHER (the work of OTHER makes this call, and awaits it),
//!                             escalate (that work then ends with the error of this call),
//!                             via=HOST:PORT (uses a new client with this server)
//! with NAME KEY               runs the work in a `with` block (Python) or with `withLock` (TypeScript, Java). It prints `told`
//!                             when the lock is reported as lost
//! using NAME KEY              the same with a scoped lock: `with` (Python), `await using` (TypeScript), try-with-resources (Java)
//! cancel NAME                 lets the caller cancel
//! return NAME, fail NAME      end the work, which goes on until then, also after it was told to stop
//! abort NAME                  ends the work with the exception for a cancellation (Python, TypeScript, Java)
//! succeed NAME                lets the work of a `run` unlock its lock with a success (Rust: `mark_finished`), and then return
//! close                       closes the client, and then prints `closed`
//! close_in NAME               the same, from inside the work of a `with` or `using`
//!
//! NAME queued AHEAD
//! NAME began GRANT…           KEY=TOKEN/LOWEST_VALID/PREVIOUS_STATUS for each key
//! NAME told                   the work has seen its signal to stop
//! NAME leaving                the last action of the work
//! NAME not_begun REASON TEXT  this and the following events only depend on the result of the call
//! NAME interrupted REASON TEXT
//! NAME finished ok|error|unconfirmed
//! NAME cancelled              asyncio's `CancelledError`, or `KeyboardInterrupt`
//! ```
//!
//! The agent writes the warnings of its client to standard error. `AGENT_TIMESTAMPS` works as in `../agent.rs`, for `began` and
//! `told`.
//!
//! If `AGENT_OBSERVER` is set, the shared client has an observer, which prints each observation:
//!
//! ```text
//! @KEY KIND call=NAME token=NUMBER waited=MS held=MS result=TEXT blocker=OWNER/TRACE
//! ```
//!
//! It reads NAME from the caller's context, such as a thread-local variable. TRACE is the blocker's metadata entry `trace`. A missing
//! number is 0, and missing text is `-`. On `waiting`, it adds the metadata `trace=of-KEY` and `label=observer`. Some key prefixes make
//! it misbehave:
//!
//! ```text
//! large/   on `waiting`, it also adds 1,024 bytes of `padding`
//! throw/   it throws, panics, or returns a rejected promise
//! block/   on `granted`, it blocks its thread for 3 s
//! hang/    it returns a promise or future that never completes, where the language allows that
//! ```

mod blockages;
mod blocks;
mod chain_scene;
mod chains;
mod job_ids;
mod known_ends;
mod late_unlocks;
mod leaders;
mod nesting;
mod observers;
mod scene;
mod several_keys;
mod stopped_jobs;
mod stopping;
mod table;
mod transfers;

macro_rules! test_form {
    ($module:ident, $form:ident, [$($subject:ident::{$($scenario:ident),* $(,)?}),* $(,)?]) => {
        mod $module {
            use crate::services;
            $($(#[test] fn $scenario() { services::$subject::$scenario(services::scene::Form::$form); })*)*
        }
    };
}

macro_rules! test_forms {
    ($($module:ident: $form:ident),*; $scenarios:tt) => {
        $(test_form!($module, $form, $scenarios);)*
    };
}

test_forms!(rust: Rust, python: Python, asyncio: Asyncio, typescript: TypeScript, java: Java, go: Go; [
    table::{
        loss_before,         loss_during,         loss_after,
        cancellation_before, cancellation_during, cancellation_after,
        deadline_before,     deadline_during,     deadline_after,
        error_before,        error_during,        error_after,
        shutdown_before,     shutdown_during,     shutdown_after,
        outage_before,       outage_during,       outage_after,
    },
    table::{a_stall_is_named, a_job_reports_its_result, a_lock_shows_the_facts_of_its_grant, a_request_follows_its_own_unlock},
    late_unlocks::{
        a_late_unlock_after_a_disconnect_keeps_the_result,
        a_late_unlock_of_a_forgotten_lock_interrupts,
        a_late_unlock_in_another_store_interrupts,
        a_late_unlock_after_an_operator_interrupts,
        a_late_unlock_without_an_answer_hides_no_loss,
    },
    stopping::{
        a_cut_off_leader_has_time_to_stop,
        work_that_returns_after_the_early_signal_is_no_success,
        work_that_stalls_into_the_margin_renews_and_succeeds,
        work_that_ends_before_the_signal_is_judged_by_its_lease,
        work_renews_earlier_by_its_margin,
        work_that_goes_on_after_a_loss_is_logged_once,
        a_nested_call_names_the_stop_of_its_enclosing_work,
    },
    known_ends::{
        work_stops_before_max_hold,
        work_stops_before_a_revoke_deadline,
        a_lock_is_renewed_during_its_margin,
        a_known_end_needs_no_server,
        a_reconnect_does_not_shorten_the_margin,
        work_that_ends_before_the_margin_succeeds,
        a_leader_queues_again_before_max_hold,
        the_known_end_of_any_key_stops_all_work,
        work_does_not_begin_in_the_margin,
    },
    stopped_jobs::{
        a_cancelled_job_that_returns_is_interrupted,
        each_signal_interrupts_a_job,
        a_cancelled_job_can_report_its_success,
    },
    job_ids::{an_unexpanded_job_id_is_rejected},
    nesting::{a_deadlock_by_hand_is_named},
    several_keys::{
        keys_are_locked_in_the_order_of_their_bytes,
        a_failure_releases_all_keys,
        one_limit_covers_the_wait_for_all_keys,
        the_loss_of_any_key_ends_the_wait_or_the_work,
    },
    chains::{a_chain_stops_at_the_first_obstacle, a_chain_is_given_back_after_a_fault},
    observers::{
        a_timeout_names_the_holder,
        a_wait_that_the_client_ends_names_the_last_holder,
        an_observer_sees_a_wait_and_a_hold,
        an_observer_sees_each_refusal,
        an_observer_sees_a_loss_after_the_work,
        an_observer_sees_all_keys_of_a_call,
        an_observer_adds_metadata_that_fits,
        a_failing_observer_does_not_affect_the_lock,
        a_blocked_observer_does_not_stop_renewals,
    },
    leaders::{a_leader_queues_again, a_stopped_leader_hands_over, a_leader_ends_with_its_work_or_a_lasting_error},
]);

/// The asyncio client logs on the application's event loop.
mod except_asyncio {
    test_forms!(rust: Rust, python: Python, typescript: TypeScript, java: Java, go: Go; [
        blockages::{a_blocked_log_does_not_withhold_the_signal},
    ]);
}

/// The asyncio and TypeScript clients read files on the application's event loop.
mod except_event_loops {
    test_forms!(rust: Rust, python: Python, java: Java, go: Go; [
        blockages::{a_hung_token_file_does_not_withhold_the_signal},
    ]);
}

/// The Rust client has no option for re-entry.
mod except_rust {
    test_forms!(python: Python, asyncio: Asyncio, typescript: TypeScript, java: Java, go: Go; [
        nesting::{a_lost_lock_is_not_entered_again, a_writer_can_read},
    ]);
}

/// Rust and Go have no blocks besides their callbacks.
mod with_blocks {
    test_forms!(python: Python, asyncio: Asyncio, typescript: TypeScript, java: Java; [
        blocks::{
            close_waits_for_a_block,
            close_waits_for_a_scoped_lock,
            close_inside_a_block_does_not_wait_for_it,
            close_inside_a_scoped_lock_does_not_wait_for_it,
            cancelled_work_leaves_promptly_in_an_outage,
        },
    ]);
}
