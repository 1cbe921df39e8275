//! Chooses the passwords for a login, so that operators can update the file before they change the database.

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
    history: Mutex<History>,
}

struct History {
    /// The last good contents of the file.
    current: Arc<PasswordBytes>,
    /// The password of the latest successful login, or the initial one before that.
    accepted: Arc<PasswordBytes>,
    /// The contents before `current`. Open connections outlive a rotation, so the database can have switched to this
    /// password without any login since.
    previous: Option<Arc<PasswordBytes>>,
    /// The index of the candidate that the next login starts with. It is 0 unless a login was abandoned.
    first: usize,
}

/// Moves on to the next candidate if a login is abandoned. Some databases delay each rejection, so a caller with a
/// timeout would otherwise never get past a wrong password.
struct RunningLogin<'a> {
    password: &'a Password,
    /// The value for [`History::first`], or `None` once the login has finished.
    next_first: Option<usize>,
}

impl Drop for RunningLogin<'_> {
    fn drop(&mut self) {
        if let Some(first) = self.next_first {
            self.password.history().first = first;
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
        // A file is briefly empty while it is overwritten.
        let check = |[path]: [&Path; 1], password: &PasswordBytes| match password.as_deref() {
            None | Some([]) => Err(format!("{}: the password is empty", shown_path(path))),
            Some(_) => Ok(()),
        };
        Reloadable::load(setting, [path], move |[path]| read(path), check).map(Self::new)
    }

    fn new(file: Reloadable<PasswordBytes>) -> Self {
        let history = History {
            current: file.loaded(),
            accepted: file.loaded(),
            previous: None,
            first: 0,
        };
        Self {
            file,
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
        // `reload` logs the problem.
        let _ = self.reload();
        let (first, mut candidates) = self.candidates();
        let mut login = RunningLogin {
            password: self,
            next_first: Some(first + 1),
        };

        loop {
            let password = candidates.pop_front().unwrap_or_default();
            match attempt(PasswordBytes::clone(&password)).await {
                Err(error) if is_rejection(&error) && !candidates.is_empty() => {}
                result => {
                    login.next_first = None;
                    return result.inspect(|_| self.accept(password));
                }
            }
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

    /// Makes the next login start with the file's password again, even if an earlier login was abandoned.
    pub fn prefer_file(&self) {
        self.history().first = 0;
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
            history.first = 0;
        }
        Ok(())
    }

    /// Returns the index of the first candidate, and all distinct candidates starting with that one.
    fn candidates(&self) -> (usize, VecDeque<Arc<PasswordBytes>>) {
        let history = self.history();
        let mut candidates = VecDeque::new();
        for password in [&history.current, &history.accepted]
            .into_iter()
            .chain(&history.previous)
        {
            if !candidates.contains(password) {
                candidates.push_back(Arc::clone(password));
            }
        }
        let first = history.first % candidates.len();
        candidates.rotate_left(first);
        (first, candidates)
    }

    /// Records a successful login. A slow login cannot bring back a password that a later one has retired.
    fn accept(&self, password: Arc<PasswordBytes>) {
        let mut history = self.history();
        if password == history.current {
            if password != history.accepted {
                tracing::info!("the database accepted the new password");
            }
            history.accepted = password;
            history.previous = None;
        } else if history.previous.as_ref() == Some(&password) {
            history.accepted = password;
        }
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::fs;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use tempfile::NamedTempFile;

    use super::Password;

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
        let login = pin!(password.log_in(attempt, |error| *error == "rejected"));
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
