//! Chooses which passwords a login tries, so that operators can update the password file before they change the
//! password in the database.
//!
//! A server's PostgreSQL connections start with the last accepted password. Its etcd logins, and the test login after a
//! file has changed, start with the file's. After a login times out, the next one starts with the next candidate.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::reloadable::Reloadable;
use crate::shown_path;

/// `None` means that no password is sent, which Redis distinguishes from an empty one.
pub type PasswordBytes = Option<Vec<u8>>;

/// The password of a database user, and the earlier ones that may still be valid.
pub struct Password {
    file: Reloadable<PasswordBytes>,
    /// True if the password comes from a file, even one that cannot be reloaded.
    has_file: bool,
    history: Mutex<History>,
}

struct History {
    /// The last good contents of the file.
    current: Arc<PasswordBytes>,
    /// The password of the latest successful login, or the initial one before that.
    accepted: Arc<PasswordBytes>,
    /// The file's contents before `current`. Open connections outlive a rotation, so the database may have switched to
    /// this password without any login noticing.
    previous: Option<Arc<PasswordBytes>>,
    /// The index of the candidate that the next [`Order::FileFirst`] login starts with. It is 0 unless a login was
    /// abandoned.
    file_first_start: usize,
    /// The same for [`Order::AcceptedFirst`]. Every successful login resets it.
    accepted_first_start: usize,
    /// The number of successful logins.
    successes: u64,
    /// See [`Password::file_rejections`].
    file_rejections: u64,
    /// See [`Password::invalidations`].
    invalidations: u64,
}

/// The order in which a login tries the candidates.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    FileFirst,
    AcceptedFirst,
}

/// A login in progress. If it is dropped unfinished, the next login starts with the next candidate. Some databases
/// delay each rejection, so a caller with a timeout would otherwise never get past a wrong password.
struct RunningLogin<'a> {
    password: &'a Password,
    order: Order,
    /// The index of the candidate that this login started with.
    start: usize,
    /// The value of [`History::successes`] when this login started.
    earlier_successes: u64,
    is_finished: bool,
}

impl Drop for RunningLogin<'_> {
    fn drop(&mut self) {
        if self.is_finished {
            return;
        }
        let mut history = self.password.history();
        match self.order {
            Order::FileFirst => history.file_first_start = self.start + 1,
            // Another login has succeeded meanwhile, for example on another host, so the accepted password is valid.
            Order::AcceptedFirst if history.successes != self.earlier_successes => {}
            Order::AcceptedFirst => history.accepted_first_start = self.start + 1,
        }
    }
}

impl Password {
    /// Returns a password that has no file.
    #[must_use]
    pub fn fixed(password: PasswordBytes) -> Self {
        Self::new(Reloadable::fixed(password))
    }

    /// Loads a password file with `read`. `setting` names it in warnings.
    ///
    /// # Errors
    /// The error of `read`.
    pub fn load(setting: &str, path: &Path, read: fn(&Path) -> Result<PasswordBytes, String>) -> Result<Self, String> {
        // Reject an empty password on reload, because a file is briefly empty while it is being overwritten.
        let check = |[path]: [&Path; 1], password: &PasswordBytes| {
            if is_empty(password) {
                return Err(format!("{}: the password is empty", shown_path(path)));
            }
            Ok(())
        };
        let file = Reloadable::load(setting, [path], move |[path]| read(path), check)?;
        Ok(Self {
            has_file: true,
            ..Self::new(file)
        })
    }

    fn new(file: Reloadable<PasswordBytes>) -> Self {
        let history = History {
            current: file.loaded(),
            accepted: file.loaded(),
            previous: None,
            file_first_start: 0,
            accepted_first_start: 0,
            successes: 0,
            file_rejections: 0,
            invalidations: 0,
        };
        Self {
            file,
            has_file: false,
            history: Mutex::new(history),
        }
    }

    /// Reloads the file, and calls `attempt` with its password. If the database rejects that, tries the earlier ones.
    ///
    /// # Errors
    /// The first error that is not a rejection, or else the last rejection.
    pub async fn log_in<T, E, F>(
        &self,
        attempt: impl Fn(PasswordBytes) -> F,
        is_rejection: impl Fn(&E) -> bool,
    ) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        self.log_in_with(Order::FileFirst, attempt, is_rejection).await
    }

    /// Like [`log_in`](Self::log_in), but starts with the last accepted password. A password that is waiting in the file
    /// then causes no failed logins, for which a pooler can block the address and a directory can lock the account.
    ///
    /// # Errors
    /// The first error that is not a rejection, or else the last rejection.
    pub async fn log_in_accepted_first<T, E, F>(
        &self,
        attempt: impl Fn(PasswordBytes) -> F,
        is_rejection: impl Fn(&E) -> bool,
    ) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        // If the accepted password is empty, start with the file's instead. A missing password is not reported as a
        // rejection: Redis accepts the connection, and then fails each command.
        let order = if is_empty(&self.history().accepted) {
            Order::FileFirst
        } else {
            Order::AcceptedFirst
        };
        self.log_in_with(order, attempt, is_rejection).await
    }

    async fn log_in_with<T, E, F>(
        &self,
        order: Order,
        attempt: impl Fn(PasswordBytes) -> F,
        is_rejection: impl Fn(&E) -> bool,
    ) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
    {
        // `reload` logs the problem.
        let _ = self.reload();
        let (mut login, mut candidates) = self.start_login(order);

        loop {
            let password = candidates.pop_front().unwrap_or_default();
            let result = attempt(PasswordBytes::clone(&password)).await;
            match &result {
                Ok(_) => self.accept(password),
                Err(error) if is_rejection(error) => {
                    self.reject(&password, order);
                    if !candidates.is_empty() {
                        continue;
                    }
                }
                Err(_) => {}
            }
            login.is_finished = true;
            return result;
        }
    }

    /// Returns the last good contents of the file without reading it.
    #[must_use]
    pub fn loaded(&self) -> PasswordBytes {
        PasswordBytes::clone(&self.history().current)
    }

    /// Returns false from a change of the file until the database accepts its password.
    #[must_use]
    pub fn is_accepted(&self) -> bool {
        let history = self.history();
        history.accepted == history.current
    }

    /// Returns true if the password comes from a file that has been empty since it was first read.
    #[must_use]
    pub fn is_file_empty(&self) -> bool {
        self.has_file && is_empty(&self.history().current)
    }

    /// Returns how often the database has rejected the password that was in the file at the time.
    #[must_use]
    pub fn file_rejections(&self) -> u64 {
        self.history().file_rejections
    }

    /// Counts the signs that the database's password has changed: the accepted password was replaced by another one, or
    /// was rejected in [`log_in_accepted_first`](Self::log_in_accepted_first).
    #[must_use]
    pub fn invalidations(&self) -> u64 {
        self.history().invalidations
    }

    /// Makes the next [`log_in`](Self::log_in) start with the file's password again, even if an earlier one was abandoned.
    pub fn prefer_file(&self) {
        self.history().file_first_start = 0;
    }

    pub(super) fn accepted(&self) -> PasswordBytes {
        PasswordBytes::clone(&self.history().accepted)
    }

    pub(super) fn changes(&self) -> u64 {
        self.file.changes()
    }

    pub(super) fn reload(&self) -> Result<(), String> {
        let mut history = self.history();
        self.file.reload()?;
        let loaded = self.file.loaded();
        if loaded != history.current {
            history.previous = Some(std::mem::replace(&mut history.current, loaded));
            history.file_first_start = 0;
            history.accepted_first_start = 0;
        }
        Ok(())
    }

    /// Returns a new login, and the candidates in the order in which it tries them.
    fn start_login(&self, order: Order) -> (RunningLogin<'_>, VecDeque<Arc<PasswordBytes>>) {
        let history = self.history();
        let (preferred, start) = match order {
            Order::FileFirst => ([&history.current, &history.accepted], history.file_first_start),
            Order::AcceptedFirst => ([&history.accepted, &history.current], history.accepted_first_start),
        };
        let mut candidates = VecDeque::new();
        for password in preferred.into_iter().chain(&history.previous) {
            if !candidates.contains(password) {
                candidates.push_back(Arc::clone(password));
            }
        }
        let start = start % candidates.len();
        candidates.rotate_left(start);
        // The database can switch to the file's password after rejecting it, and then rejects the earlier ones too.
        if order == Order::FileFirst && candidates.back() != Some(&history.current) {
            candidates.push_back(Arc::clone(&history.current));
        }

        let login = RunningLogin {
            password: self,
            order,
            start,
            earlier_successes: history.successes,
            is_finished: false,
        };
        (login, candidates)
    }

    /// Records a successful login. A slow login cannot bring back a password that a later one has retired.
    fn accept(&self, password: Arc<PasswordBytes>) {
        let mut history = self.history();
        history.successes += 1;
        history.accepted_first_start = 0;

        let is_current = password == history.current;
        if password != history.accepted && (is_current || history.previous.as_ref() == Some(&password)) {
            if is_current {
                super::LOG.write(|| tracing::info!("the database accepted the new password"));
            }
            history.accepted = password;
            history.invalidations += 1;
        }
        if is_current {
            history.previous = None;
        }
    }

    fn reject(&self, password: &Arc<PasswordBytes>, order: Order) {
        let mut history = self.history();
        if *password == history.current {
            history.file_rejections += 1;
        }
        // An invalidation triggers a test login, which uses `FileFirst`. Do not count its rejections, or each test
        // would trigger the next.
        if *password == history.accepted && order == Order::AcceptedFirst {
            history.invalidations += 1;
        }
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn is_empty(password: &PasswordBytes) -> bool {
    password.as_ref().is_none_or(Vec::is_empty)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::fs;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use tempfile::NamedTempFile;

    use super::{Order, Password};

    fn load(text: &str) -> (Password, NamedTempFile) {
        let file = NamedTempFile::new().expect("a file");
        fs::write(&file, text).expect("written");
        let read = |path: &_| crate::read_password(path).map(Some).map_err(|error| error.to_string());
        (
            Password::load("password_file", file.path(), read).expect("loaded"),
            file,
        )
    }

    /// Logs in to a database whose password is `valid`, and checks the passwords that were sent and the result.
    #[track_caller]
    fn check(password: &Password, valid: &str, expected: &str) {
        check_order(Order::FileFirst, password, valid, expected);
    }

    #[track_caller]
    fn check_order(order: Order, password: &Password, valid: &str, expected: &str) {
        let sent = RefCell::new(Vec::new());
        let attempt = |bytes: Option<Vec<u8>>| {
            let text = String::from_utf8(bytes.expect("a password")).expect("text");
            sent.borrow_mut().push(text.clone());
            std::future::ready(match valid {
                "down" => Err("unavailable"),
                _ if text == valid => Ok("accepted"),
                _ => Err("rejected"),
            })
        };
        let is_rejection = |error: &&str| *error == "rejected";
        let login = pin!(async {
            match order {
                Order::FileFirst => password.log_in(attempt, is_rejection).await,
                Order::AcceptedFirst => password.log_in_accepted_first(attempt, is_rejection).await,
            }
        });
        let Poll::Ready(Ok(result) | Err(result)) = login.poll(&mut Context::from_waker(Waker::noop())) else {
            panic!("nothing waits");
        };
        assert_eq!(format!("{}: {result}", sent.borrow().join(" ")), expected);
    }

    /// Goal: a login is only repeated during a rotation, and only after a rejection.
    #[test]
    fn a_wrong_password_costs_one_attempt() {
        let (password, file) = load("a");
        check(&password, "other", "a: rejected");

        fs::write(&file, "b").expect("written");
        check(&password, "down", "b: unavailable");
        check(&password, "a", "b a: accepted");
        check(&password, "b", "b: accepted");
        check(&password, "a", "b: rejected");
    }

    /// Goal: a login succeeds although the database changes its password between two attempts.
    #[test]
    fn a_rotation_during_a_login_is_survived() {
        let (password, file) = load("a");
        fs::write(&file, "b").expect("written");
        let valid = RefCell::new("a");
        let attempt = |bytes: Option<Vec<u8>>| {
            let is_valid = bytes.as_deref() == Some(valid.replace("b").as_bytes());
            std::future::ready(is_valid.then_some(()).ok_or(()))
        };
        let login = pin!(password.log_in(attempt, |()| true));
        assert_eq!(login.poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(())));
    }

    /// Goal: if rejections take longer than the caller waits, its next login still succeeds, before and after the
    /// database changes.
    #[test]
    fn an_abandoned_login_moves_on_to_the_next_password() {
        let (password, file) = load("a");
        let abandon = || {
            let login = pin!(password.log_in(|_| std::future::pending::<Result<(), ()>>(), |()| true));
            assert!(login.poll(&mut Context::from_waker(Waker::noop())).is_pending());
        };
        fs::write(&file, "b").expect("written");
        abandon();
        check(&password, "a", "a: accepted");
        check(&password, "a", "a: accepted");
        password.prefer_file();
        check(&password, "a", "b a: accepted");
        abandon();
        abandon();
        check(&password, "b", "b: accepted");
    }

    /// Goal: a password that is waiting in the file causes no failed login, and is found once the database has it.
    #[test]
    fn ordinary_logins_start_with_the_accepted_password() {
        let (password, file) = load("a");
        fs::write(&file, "b").expect("written");
        check_order(Order::AcceptedFirst, &password, "a", "a: accepted");
        fs::write(&file, "c").expect("written");
        check_order(Order::AcceptedFirst, &password, "other", "a c b: rejected");
        check_order(Order::AcceptedFirst, &password, "c", "a c: accepted");
        check_order(Order::AcceptedFirst, &password, "c", "c: accepted");
    }

    /// Goal: abandoning a login gets past a slow rejection. If it was abandoned for another reason, that costs at most
    /// one failed login.
    #[test]
    fn a_success_returns_to_the_accepted_password() {
        let (password, file) = load("a");
        let start = || {
            let attempt = |_| std::future::pending::<Result<(), ()>>();
            let mut login = Box::pin(password.log_in_accepted_first(attempt, |()| true));
            assert!(
                login
                    .as_mut()
                    .poll(&mut Context::from_waker(Waker::noop()))
                    .is_pending()
            );
            login
        };
        fs::write(&file, "b").expect("written");
        drop(start());
        check_order(Order::AcceptedFirst, &password, "a", "b a: accepted");

        let on_a_silent_host = start();
        check_order(Order::AcceptedFirst, &password, "a", "a: accepted");
        drop(on_a_silent_host);
        check_order(Order::AcceptedFirst, &password, "a", "a: accepted");

        drop(start());
        check_order(Order::AcceptedFirst, &password, "b", "b: accepted");
    }

    /// Goal: a database can get its first password, although it does not reject a login without one.
    #[test]
    fn an_empty_password_is_never_preferred() {
        let (password, file) = load("");
        assert!(password.is_file_empty());
        fs::write(&file, "a").expect("written");
        check_order(Order::AcceptedFirst, &password, "a", "a: accepted");
        assert!(!password.is_file_empty());
    }

    /// Goal: a second rotation works although no login took place after the first one.
    #[test]
    fn an_unused_password_is_remembered() {
        let (password, file) = load("a");
        fs::write(&file, "b").expect("written");
        password.reload().expect("valid");
        fs::write(&file, "c").expect("written");
        check(&password, "b", "c a b: accepted");
        check(&password, "b", "c b: accepted");
    }

    /// Goal: no number of mistakes in the file displaces the last accepted password.
    #[test]
    fn the_accepted_password_outlasts_typos() {
        let (password, file) = load("a");
        for typo in ["b", "c", "d"] {
            fs::write(&file, typo).expect("written");
            password.reload().expect("valid");
        }
        check(&password, "a", "d a: accepted");
        assert!(!password.is_accepted());
    }

    /// Goal: a file that is empty from the start, for a database without passwords, is not a problem.
    #[test]
    fn only_a_password_that_becomes_empty_is_invalid() {
        let (password, file) = load("");
        assert_eq!(password.reload(), Ok(()));

        fs::write(&file, "a").expect("written");
        check(&password, "a", "a: accepted");
        fs::write(&file, "").expect("written");
        assert!(password.reload().is_err());
        check(&password, "a", "a: accepted");
    }
}
