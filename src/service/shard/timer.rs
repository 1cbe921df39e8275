//! The per-shard timer task. It sleeps until the next deadline, such as a lease expiry, then processes due timers in
//! small batches so that commands can run in between.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::command::Command;
use ticketlock_core::types::Time;

use super::commit_queue::AfterCommit;
use super::state::{ShardPhase, ShardRunner, ShardState};

/// How long the timer waits after a server stall (T1), so that renewals that arrived during the stall are applied
/// before leases expire.
const DELAY_AFTER_STALL: Duration = Duration::from_millis(50);

enum TimerAction {
    /// Call [`ShardRunner::expire_due`] again, because more timers may be due.
    Continue,
    /// Sleep until this time, or until the timer is woken.
    Sleep(Time),
    /// Wait briefly, so that commands that arrived during a stall are processed first.
    DelayAfterStall,
    End,
}

impl ShardRunner {
    /// Runs the timer until the shard is closed.
    pub(in crate::service) async fn run_timer(self: Arc<Self>) {
        let mut has_delayed = false;
        loop {
            match self.expire_due(has_delayed) {
                TimerAction::End => return,
                TimerAction::Continue => tokio::task::yield_now().await,
                TimerAction::DelayAfterStall => {
                    self.context.clock.sleep(DELAY_AFTER_STALL).await;
                    has_delayed = true;
                }
                TimerAction::Sleep(deadline) => {
                    has_delayed = false;
                    tokio::select! {
                        biased;
                        () = self.timer_wakeup.notified() => {}
                        () = self.context.clock.sleep_until(deadline) => {}
                    }
                }
            }
        }
    }

    /// Fires a bounded batch of due timers, and returns what the timer task should do next.
    fn expire_due(self: &Arc<Self>, has_delayed: bool) -> TimerAction {
        let mut state = self.state.lock();
        let open = match &mut state.phase {
            ShardPhase::Open(open) => open,
            ShardPhase::Recovering { .. } => return TimerAction::Sleep(Time::NEVER),
            ShardPhase::Closed => return TimerAction::End,
        };
        let deadline = open.rules.next_deadline().unwrap_or(Time::NEVER);
        let now = self.context.clock.now();
        open.timer_deadline = deadline;
        if deadline > now {
            return TimerAction::Sleep(deadline);
        }
        if !has_delayed && now.since(deadline) > self.context.config.core.stall_threshold {
            return TimerAction::DelayAfterStall;
        }
        self.add_timer_step(&mut state);
        self.advance(state);
        TimerAction::Continue
    }

    /// Queues a step that only fires the timers that are due.
    pub(super) fn add_timer_step(self: &Arc<Self>, state: &mut ShardState) {
        self.apply(state, Command::FireTimers, AfterCommit::Nothing);
    }

    /// Wakes the timer task if the next deadline is now earlier than the one that it is sleeping until.
    pub(super) fn update_timer(&self, state: &mut ShardState) {
        let ShardPhase::Open(open) = &mut state.phase else {
            return;
        };
        let next = open.rules.next_deadline().unwrap_or(Time::NEVER);
        if next < open.timer_deadline {
            open.timer_deadline = next;
            self.timer_wakeup.notify_one();
        }
    }
}
