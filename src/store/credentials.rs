//! Shares a database's credentials among all of a server's connections, and checks them when their files change.

use std::sync::Arc;
use std::time::Duration;

use ticketlock_core::types::Time;
use ticketlock_input::credentials::Credentials;
use ticketlock_input::validity::Validity;

use super::login_backoff::LoginBackoff;
use super::types::BoxFuture;
use crate::sync::{AtomicU64, Mutex, Ordering};
use crate::system::clock::Clock;

/// The timeout for a test login. A reload on SIGHUP waits for that login.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Logs in on a new connection, starting with the password in the file.
type TestLogin = Box<dyn Fn() -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// The credentials for one store URL, shared by all its drivers. Only the first driver loads them, because a pipe can
/// only be read once, and later drivers need the last accepted password and the last valid certificates.
#[derive(Clone, Default)]
pub struct SharedCredentials(Arc<Mutex<Option<Arc<Credentials>>>>);

impl SharedCredentials {
    pub(super) fn get_or_load<E>(&self, load: impl FnOnce() -> Result<Credentials, E>) -> Result<Arc<Credentials>, E> {
        let mut shared = self.0.lock();
        if let Some(credentials) = &*shared {
            return Ok(Arc::clone(credentials));
        }
        Ok(Arc::clone(shared.insert(Arc::new(load()?))))
    }
}

/// Detects unusable credential files early with a test login. Established connections keep working, so the problem
/// would otherwise only surface on the next reconnect.
pub(super) struct CredentialCheck {
    credentials: Arc<Credentials>,
    log_in: TestLogin,
    /// The value of [`Credentials::changes`] at the last successful test login.
    verified: AtomicU64,
    /// The latest test login that the database rejected.
    rejection: Mutex<Option<Rejection>>,
    /// A copy for the warnings, which must not wait for a stalled reload.
    client_certificate: Arc<Mutex<Option<Validity>>>,
}

struct Rejection {
    /// The rejection and its backoff only apply to this version.
    version: CredentialsVersion,
    problem: String,
    backoff: LoginBackoff,
}

/// Changes whenever a rejected test login is worth repeating at once.
#[derive(Clone, Copy, PartialEq, Eq)]
struct CredentialsVersion {
    file_changes: u64,
    /// How often the accepted password was rejected or replaced.
    invalidations: u64,
}

impl CredentialCheck {
    pub(super) fn new<F>(credentials: Arc<Credentials>, log_in: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), String>> + Send + 'static,
    {
        Self {
            client_certificate: Arc::new(Mutex::new(client_certificate_of(&credentials))),
            credentials,
            log_in: Box::new(move || Box::pin(log_in())),
            verified: AtomicU64::new(0),
            rejection: Mutex::default(),
        }
    }

    /// Reloads the files, and logs in if their contents have not been verified yet. After a rejection, this returns the
    /// same error without a login until the backoff expires, a file changes or the database's password seems to have
    /// changed.
    pub(super) async fn run(&self, clock: Clock) -> Result<(), String> {
        let reloaded = self.credentials.reload();
        let client_certificate = client_certificate_of(&self.credentials);
        *self.client_certificate.lock() = client_certificate;
        reloaded?;

        let password = &self.credentials.password;
        let version = CredentialsVersion {
            file_changes: self.credentials.changes(),
            invalidations: password.invalidations(),
        };
        if version.file_changes == self.verified.load(Ordering::Relaxed) {
            return Ok(());
        }
        if let Some(rejection) = &*self.rejection.lock()
            && rejection.version == version
            && !rejection.backoff.is_due(clock.now())
        {
            return Err(rejection.problem.clone());
        }

        let earlier_rejections = password.file_rejections();
        let result = self.test_login().await;
        match &result {
            Ok(()) => self.verified.store(version.file_changes, Ordering::Relaxed),
            Err(problem) if password.file_rejections() != earlier_rejections => {
                self.record_rejection(version, problem, clock.now());
            }
            Err(_) => {}
        }
        result
    }

    /// Returns the validity period of the client certificate, which each run updates.
    pub(super) fn client_certificate(&self) -> Arc<Mutex<Option<Validity>>> {
        Arc::clone(&self.client_certificate)
    }

    /// Lets the next run log in at once, and restarts the backoff schedule.
    pub(super) fn reset_backoff(&self) {
        *self.rejection.lock() = None;
    }

    async fn test_login(&self) -> Result<(), String> {
        self.credentials.password.prefer_file();
        let login = tokio::time::timeout(LOGIN_TIMEOUT, (self.log_in)()).await;
        let login = login.unwrap_or_else(|_| Err(format!("no response within {LOGIN_TIMEOUT:?}")));
        login.map_err(|error| format!("failed to log in after a credential file changed: {error}"))?;
        if !self.credentials.password.is_accepted() {
            return Err("the database rejected the password in password_file; using the previous password".to_owned());
        }
        Ok(())
    }

    fn record_rejection(&self, version: CredentialsVersion, problem: &str, now: Time) {
        let mut rejection = self.rejection.lock();
        let earlier = rejection.take().filter(|earlier| earlier.version == version);
        let mut backoff = earlier.map(|earlier| earlier.backoff).unwrap_or_default();
        backoff.record_rejection(now);
        *rejection = Some(Rejection {
            version,
            problem: problem.to_owned(),
            backoff,
        });
    }
}

/// Ignores the rest of the chain, which the database may not need.
fn client_certificate_of(credentials: &Credentials) -> Option<Validity> {
    let (chain, _) = &*credentials.identity.as_ref()?.loaded();
    Validity::of(chain.first()?)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::NamedTempFile;
    use ticketlock_input::credentials::{Password, PasswordBytes};

    use super::*;

    /// A check whose file has the password `new`, while the last accepted one is `old`.
    struct Rotation {
        check: CredentialCheck,
        file: NamedTempFile,
        /// The database's password, or `down`.
        valid: Arc<Mutex<&'static str>>,
        test_logins: Arc<AtomicU64>,
        clock: Clock,
    }

    fn attempt(valid: &str, sent: &PasswordBytes) -> std::future::Ready<Result<(), String>> {
        std::future::ready(match valid {
            "down" => Err("unavailable".to_owned()),
            _ if sent.as_deref() == Some(valid.as_bytes()) => Ok(()),
            _ => Err("rejected".to_owned()),
        })
    }

    impl Rotation {
        fn start(valid: &'static str) -> Self {
            let file = NamedTempFile::new().expect("a file");
            fs::write(&file, "old").expect("written");
            let password = Password::load("password_file", file.path(), |path| Ok(fs::read(path).ok()));
            let credentials = Arc::new(Credentials::new(password.expect("loaded"), None));
            fs::write(&file, "new").expect("written");

            let valid = Arc::new(Mutex::new(valid));
            let test_logins = Arc::new(AtomicU64::new(0));
            let shared = (Arc::clone(&credentials), Arc::clone(&valid), Arc::clone(&test_logins));
            let check = CredentialCheck::new(credentials, move || {
                let (credentials, valid, test_logins) = shared.clone();
                test_logins.fetch_add(1, Ordering::Relaxed);
                async move {
                    let attempt = |sent| attempt(*valid.lock(), &sent);
                    credentials.password.log_in(attempt, |error| error == "rejected").await
                }
            });
            Self {
                check,
                file,
                valid,
                test_logins,
                clock: Clock::new(),
            }
        }

        /// Runs the check every 5 s, expects it to fail, and returns the seconds at which it logged in.
        async fn logins_within(&self, seconds: u64) -> Vec<u64> {
            let mut times = Vec::new();
            for second in (0..seconds).step_by(5) {
                assert!(self.check.run(self.clock).await.is_err());
                if self.test_logins.swap(0, Ordering::Relaxed) > 0 {
                    times.push(second);
                }
                self.clock.sleep(Duration::from_secs(5)).await;
            }
            times
        }

        async fn ordinary_login(&self) -> Result<(), String> {
            let attempt = |sent| attempt(*self.valid.lock(), &sent);
            let password = &self.check.credentials.password;
            password
                .log_in_accepted_first(attempt, |error| error == "rejected")
                .await
        }
    }

    /// Goal: rejected test logins follow the schedule, whether or not the previous password still works.
    #[tokio::test(start_paused = true)]
    async fn rejections_back_off() {
        for valid in ["old", "other"] {
            let times = Rotation::start(valid).logins_within(1000).await;
            assert_eq!(times, [0, 30, 75, 165, 345, 645, 945]);
        }
    }

    /// Goal: an outage does not delay the test.
    #[tokio::test(start_paused = true)]
    async fn other_failures_do_not_back_off() {
        assert_eq!(Rotation::start("down").logins_within(20).await, [0, 5, 10, 15]);
    }

    /// Goal: a reload, a changed file and a rejection of the accepted password each restart the schedule.
    #[tokio::test(start_paused = true)]
    async fn new_information_restarts_the_schedule() {
        let rotation = Rotation::start("old");
        assert_eq!(rotation.logins_within(100).await, [0, 30, 75]);
        assert_eq!(rotation.ordinary_login().await, Ok(()));
        assert_eq!(rotation.logins_within(100).await, [65]);

        rotation.check.reset_backoff();
        assert_eq!(rotation.logins_within(100).await, [0, 30, 75]);

        fs::write(&rotation.file, "newer").expect("written");
        assert_eq!(rotation.logins_within(100).await, [0, 30, 75]);

        *rotation.valid.lock() = "other";
        assert!(rotation.ordinary_login().await.is_err());
        assert_eq!(rotation.logins_within(100).await, [0, 30, 75]);

        *rotation.valid.lock() = "newer";
        assert_eq!(rotation.ordinary_login().await, Ok(()));
        assert_eq!(rotation.check.run(rotation.clock).await, Ok(()));
    }
}
