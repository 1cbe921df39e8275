//! Runs all futures of one HTTP/2 connection in a single task.
//!
//! By default, the connection and each of its streams run as separate tasks. They share a mutex, so they gain little from parallelism, yet
//! every message wakes another thread and most need their own socket write. A task group instead polls the streams between the connection's
//! read and its write. A thread that has results for the streams can also poll them itself, with [`poll_woken_here`].

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::FutureExt as _;
use tokio::runtime::Handle;
use tokio::task::coop::unconstrained;

/// Bound: polls of members before other tasks get their turn.
const POLLS_PER_TURN: usize = 128;
/// Bound: the groups that one call of [`poll_woken_here`] polls. Any others run in their tasks, in parallel.
const BORROWED_GROUPS_MAX: usize = 8;

thread_local! {
    static IS_TURN_OVER: Cell<bool> = const { Cell::new(false) };
    /// True while this thread polls a group in place of the group's task.
    static IS_GUEST: Cell<bool> = const { Cell::new(false) };
    /// The groups that this thread has woken, or `None` unless it is going to poll them.
    static BORROWED: RefCell<Option<Vec<BorrowedGroup>>> = const { RefCell::new(None) };
}

/// Lets other tasks run before the current future is polled again. In a group, waking oneself is not sufficient for that.
pub fn yield_turn(context: &Context<'_>) {
    IS_TURN_OVER.set(true);
    context.waker().wake_by_ref();
}

/// Calls `wake`, and then gives the idle groups whose members it has woken one turn on this thread, instead of waking their tasks.
///
/// A member that can block must be wrapped in [`only_in_task`].
pub async fn poll_woken_here(wake: impl FnOnce()) {
    BORROWED.set(Some(Vec::new()));
    let woken = catch_unwind(AssertUnwindSafe(wake));
    let groups = BORROWED.take().unwrap_or_default();
    let has_groups = !groups.is_empty();
    for group in groups {
        group.take_turn();
    }
    if let Err(panic) = woken {
        std::panic::resume_unwind(panic);
    }

    if has_groups {
        // If a member has called tokio's `yield_now`, this thread's scheduler has its waker, and must get to call it.
        tokio::task::yield_now().await;
    }
}

/// Returns true while [`poll_woken_here`] polls a group on this thread.
#[must_use]
pub fn is_guest_thread() -> bool {
    IS_GUEST.get()
}

/// Keeps `future` off the threads that call [`poll_woken_here`]. The group's task polls it instead.
pub fn only_in_task<F: Future + Unpin>(mut future: F) -> impl Future<Output = F::Output> {
    poll_fn(move |context| {
        if IS_GUEST.get() {
            yield_turn(context);
            return Poll::Pending;
        }
        Pin::new(&mut future).poll(context)
    })
}

type MemberFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// An executor for `hyper`. Its task exists while it has futures.
#[derive(Clone, Default)]
pub struct TaskGroup(Arc<Shared>);

#[derive(Default)]
struct Shared {
    queue: Mutex<ReadyQueue>,
    /// Locked for each turn.
    members: Mutex<Members>,
    /// The runtime of the group's task.
    runtime: OnceLock<Handle>,
}

#[derive(Default)]
struct ReadyQueue {
    items: VecDeque<ReadyMember>,
    has_task: bool,
    /// Only set while the task waits.
    task_waker: Option<Waker>,
}

enum ReadyMember {
    New(MemberFuture),
    /// The index in [`Members::places`].
    Woken(usize),
}

impl TaskGroup {
    /// Runs a future to its end. Must be called within a tokio runtime.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.push(ReadyMember::New(Box::pin(future)));
    }

    /// Queues a member for a poll, and wakes the task of the group. A new member starts that task if there is none.
    fn push(&self, item: ReadyMember) {
        let mut queue = self.queue();
        let needs_task = matches!(item, ReadyMember::New(_)) && !queue.has_task;
        if needs_task {
            queue.has_task = true;
        }
        queue.items.push_back(item);
        let waker = queue.task_waker.take();
        drop(queue);
        if let Some(task_waker) = waker {
            self.wake_or_borrow(task_waker);
        } else if needs_task {
            self.0.runtime.get_or_init(Handle::current);
            tokio::spawn(GroupTask(Some(self.clone())));
        }
    }

    /// Wakes the group's waiting task, unless this thread is going to poll the group itself.
    fn wake_or_borrow(&self, task_waker: Waker) {
        let mut unused = Some(task_waker);
        // This fails while the thread exits.
        let _ = BORROWED.try_with(|borrowed| {
            if let Some(groups) = &mut *borrowed.borrow_mut()
                && groups.len() < BORROWED_GROUPS_MAX
                && let Some(task_waker) = unused.take()
            {
                let group = self.clone();
                groups.push(BorrowedGroup { group, task_waker });
            }
        });
        if let Some(task_waker) = unused {
            task_waker.wake();
        }
    }

    fn queue(&self) -> MutexGuard<'_, ReadyQueue> {
        // No code panics while it holds this lock.
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn members(&self) -> MutexGuard<'_, Members> {
        // The panics of members are caught.
        self.0.members.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for TaskGroup {
    fn execute(&self, future: F) {
        // An `async` block would need the memory of the future twice.
        self.spawn(future.map(drop));
    }
}

struct MemberWaker {
    group: TaskGroup,
    index: usize,
    is_queued: AtomicBool,
}

impl Wake for MemberWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            self.group.push(ReadyMember::Woken(self.index));
        }
    }
}

/// The place of one future in a group.
struct Member {
    /// `None` after the future has ended.
    future: Option<MemberFuture>,
    waker: Arc<MemberWaker>,
}

#[derive(Default)]
struct Members {
    /// A new member reuses the place and the waker of an earlier one, so it may be polled once without a reason.
    places: Vec<Member>,
    /// The indexes of the places whose futures have ended.
    free: Vec<usize>,
}

impl Members {
    /// Polls the members that are ready, and ensures that `task_waker` is woken when there is more to do. Returns true instead if
    /// the last member has ended, in which case the task must exit.
    fn take_turn(&mut self, group: &TaskGroup, task_waker: &Waker) -> bool {
        IS_TURN_OVER.set(false);
        for _ in 0..POLLS_PER_TURN {
            let mut queue = group.queue();
            let Some(item) = queue.items.pop_front() else {
                if self.free.len() < self.places.len() {
                    // A guest's waker may belong to an earlier task of the group.
                    if !IS_GUEST.get() || queue.task_waker.is_none() {
                        queue.task_waker = Some(task_waker.clone());
                    }
                    return false;
                }
                if IS_GUEST.get() {
                    // Only the task can end itself.
                    break;
                }
                queue.has_task = false;
                queue.task_waker = None;
                // The wakers refer to the group.
                *self = Self::default();
                return true;
            };
            drop(queue);

            let index = match item {
                ReadyMember::New(future) => self.add(future, group),
                ReadyMember::Woken(index) => index,
            };
            self.poll_member(index);
            if IS_TURN_OVER.get() {
                break;
            }
        }
        task_waker.wake_by_ref();
        false
    }

    fn add(&mut self, future: MemberFuture, group: &TaskGroup) -> usize {
        let index = self.free.pop().unwrap_or(self.places.len());
        if let Some(member) = self.places.get_mut(index) {
            member.future = Some(future);
        } else {
            let waker = MemberWaker {
                group: group.clone(),
                index,
                is_queued: AtomicBool::new(false),
            };
            self.places.push(Member {
                future: Some(future),
                waker: Arc::new(waker),
            });
        }
        index
    }

    fn poll_member(&mut self, index: usize) {
        let Some(member) = self.places.get_mut(index) else {
            return;
        };
        // Order: reset the flag before the poll, so that no wake-up is lost.
        member.waker.is_queued.swap(false, Ordering::AcqRel);
        let Some(future) = &mut member.future else { return };
        let waker = Waker::from(Arc::clone(&member.waker));
        // A panic only ends this member, as it would only end its task.
        let poll = || future.as_mut().poll(&mut Context::from_waker(&waker));
        if !matches!(catch_unwind(AssertUnwindSafe(poll)), Ok(Poll::Pending)) {
            member.future = None;
            self.free.push(index);
        }
    }
}

/// A group that has been woken, but whose task has not.
struct BorrowedGroup {
    group: TaskGroup,
    task_waker: Waker,
}

impl BorrowedGroup {
    /// Polls the group on this thread, or wakes its task if that has not finished its previous turn yet.
    fn take_turn(self) {
        let Self { group, task_waker } = self;
        let (Some(runtime), Ok(mut members)) = (group.0.runtime.get(), group.0.members.try_lock()) else {
            return task_waker.wake();
        };

        // The members' timers and tasks belong to the group's runtime, and their I/O must not use up the caller's budget.
        let _entered = runtime.enter();
        IS_GUEST.set(true);
        let _ = unconstrained(async { members.take_turn(&group, &task_waker) }).now_or_never();
        IS_GUEST.set(false);
    }
}

/// The task of a group, which it has until the last member has ended.
struct GroupTask(Option<TaskGroup>);

impl Future for GroupTask {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        if let Some(group) = &self.0
            && !group.members().take_turn(group, context.waker())
        {
            return Poll::Pending;
        }
        self.0 = None;
        Poll::Ready(())
    }
}

impl Drop for GroupTask {
    /// If the runtime is shut down, drops all futures, including those that have not started.
    fn drop(&mut self) {
        if let Some(group) = &self.0 {
            let members = std::mem::take(&mut *group.members());
            let queue = std::mem::take(&mut *group.queue());
            // Order: after the mutexes are released, because a future that is dropped may wake others.
            drop((members, queue));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use tokio::sync::{mpsc, oneshot};

    use super::*;

    /// Goal: no wake-up from another thread is lost, also while places are reused, and while the task of the group ends and starts.
    #[tokio::test(flavor = "multi_thread")]
    async fn all_members_run_to_their_ends() {
        let group = TaskGroup::default();
        let (done, mut results) = mpsc::unbounded_channel();
        for round in 0..500 {
            let count = round % 300 + 1;
            for _ in 0..count {
                let (sender, woken) = oneshot::channel();
                let done = done.clone();
                group.spawn(async move { done.send(woken.await).expect("the test waits") });
                tokio::spawn(async move { sender.send(round) });
            }
            for _ in 0..count {
                assert_eq!(results.recv().await, Some(Ok(round)));
            }
        }
    }

    /// Goal: neither a member that panics nor one that is always ready stops other members or tasks.
    #[tokio::test]
    async fn members_do_not_stop_others() {
        let group = TaskGroup::default();
        let (sender, done) = oneshot::channel();
        group.spawn(async { panic!("a bug in one stream") });
        group.spawn(poll_fn(|context| {
            context.waker().wake_by_ref();
            Poll::Pending
        }));
        group.spawn(async { drop(tokio::spawn(async { sender.send(()) })) });
        assert_eq!(done.await, Ok(()));
    }

    /// Runs `member` in a group until it waits for its gate, opens the gate in `poll_woken_here` on another thread, and returns
    /// whether the member's result is the ID of that thread.
    async fn ends_on_guest_thread<F>(member: impl FnOnce(oneshot::Receiver<()>) -> F) -> bool
    where
        F: Future<Output = thread::ThreadId> + Send + 'static,
    {
        let (open, gate) = oneshot::channel();
        let (sender, ended_on) = oneshot::channel();
        let member = member(gate);
        TaskGroup::default().spawn(async move { sender.send(member.await).expect("the test waits") });
        // This runtime has one thread, so the group's task is waiting afterwards.
        tokio::task::yield_now().await;

        let guest = thread::spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .build()
                .expect("a runtime");
            runtime.block_on(poll_woken_here(|| open.send(()).expect("the member waits")));
            thread::current().id()
        });
        let guest = guest.join().expect("no panic");
        ended_on.await == Ok(guest)
    }

    /// Goal: a guest thread polls the members that it wakes, except those that can block. One that yields is not forgotten.
    #[tokio::test]
    async fn a_guest_thread_polls_only_what_cannot_block() {
        let plain = |gate: oneshot::Receiver<()>| gate.map(|_| thread::current().id());
        assert!(ends_on_guest_thread(plain).await);
        assert!(!ends_on_guest_thread(|gate| only_in_task(plain(gate))).await);

        let yielding = async |gate: oneshot::Receiver<()>| {
            gate.await.expect("the gate opens");
            tokio::task::yield_now().await;
            thread::current().id()
        };
        assert!(!ends_on_guest_thread(yielding).await);
    }

    /// Goal: no wake-up is lost while a guest thread and the task compete for a group, or while the task ends and starts.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_guest_thread_loses_no_wake_up() {
        let group = TaskGroup::default();
        let (done, mut results) = mpsc::unbounded_channel();
        for round in 0..20_000 {
            let count = round % 3 + 1;
            for _ in 0..count {
                let (sender, woken) = oneshot::channel();
                let done = done.clone();
                group.spawn(async move { done.send(woken.await).expect("the test waits") });
                tokio::spawn(poll_woken_here(move || sender.send(round).expect("the member waits")));
            }
            for _ in 0..count {
                assert_eq!(results.recv().await, Some(Ok(round)));
            }
        }
    }

    /// Goal: the sockets of a group are closed with its runtime, although its handles and wakers still exist.
    #[test]
    fn members_are_dropped_with_the_runtime() -> std::io::Result<()> {
        let group = TaskGroup::default();
        let members = Arc::new(());
        let spawn = || {
            let member = Arc::clone(&members);
            group.spawn(async move {
                std::future::pending::<()>().await;
                drop(member)
            });
        };
        tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
            spawn();
            tokio::task::yield_now().await;
            spawn();
        });
        assert_eq!(Arc::strong_count(&members), 1);
        Ok(())
    }
}
