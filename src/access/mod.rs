//! Identities and permissions: who a client is, and which keys it may use.
//!
//! A file contains hashes of tokens and rules. It is loaded again when it changes, and every call and every open stream
//! checks the current rules. Without the file, all clients may do everything. A shared store can add and remove
//! entries; see [`stored`]. Instead of a stored token, a client can present a [`jwt`] from an issuer in the file.

pub mod change;
pub(crate) mod digest;
// The hidden modules are for the command and the fuzz targets, and no part of the API.
pub mod edit;
pub(crate) mod expiry;
mod file;
pub(crate) mod fuzz;
mod header;
mod jwt;
mod key_refresh;
mod rules;
pub mod stored;
pub(crate) mod stream;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption, Guard};

use crate::config::toml_text;
use crate::status::{ApiError, ErrorReason};
use crate::store::StoredAccess;
use crate::sync::Mutex;
use crate::system::clock::{Clock, unix_seconds};
use crate::system::watched_files::WatchedFiles;
use crate::text::quoted_name;
use edit::AccessText;
use expiry::TokenExpiry;
use jwt::keys::KeySets;
use jwt::verifier::{Jwt, Rejection, Verifier, is_jwt};
use key_refresh::FetchStates;
use rules::{ANONYMOUS, AccessRules, Allowed, EVERYBODY, Rule};
use stored::StoredEntries;

pub(crate) use rules::Action;
pub use rules::{Permission, hash};

/// The reason why the file with tokens and rules cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error("{path}: {error}")]
    Read { path: String, error: std::io::Error },
    /// The message contains the line.
    #[error("{path}: {problem}")]
    Invalid { path: String, problem: String },
}

/// The current tokens and rules.
pub struct Access {
    path: PathBuf,
    /// A snapshot of the file, taken before it was first loaded so that no change is missed.
    watched: WatchedFiles,
    sources: Mutex<Sources>,
    /// The combination of the `sources`.
    current: ArcSwap<Enforced>,
    reload_problem: ArcSwapOption<String>,
    fetches: Mutex<FetchStates>,
}

/// One version of everything that decides about a request.
struct Enforced {
    rules: AccessRules,
    jwts: Verifier,
}

struct Sources {
    file: AccessText,
    /// After an error, the removals are unknown, so nobody is admitted.
    stored: Result<StoredEntries, String>,
    /// Only for the issuers in `file`, so that removing an issuer discards its keys for good.
    keys: KeySets,
}

impl Sources {
    fn has_issuer(&self, url: &str) -> bool {
        self.file.parsed.issuers.iter().any(|issuer| issuer.url == url)
    }
}

impl Access {
    /// Loads the file, and checks all its entries.
    pub fn load(path: &Path) -> Result<Self, AccessError> {
        let watched = WatchedFiles::new([path.to_owned()]);
        let file = read_file(path)?;
        Ok(Self {
            path: path.to_owned(),
            watched,
            current: ArcSwap::from_pointee(Enforced {
                rules: file.parsed.clone(),
                jwts: Verifier::new(0, file.parsed.issuers.clone(), KeySets::new()),
            }),
            sources: Mutex::new(Sources {
                file,
                stored: Ok(StoredEntries::default()),
                keys: KeySets::new(),
            }),
            reload_problem: ArcSwapOption::empty(),
            fetches: Mutex::default(),
        })
    }

    /// Loads the file again after it has changed. Until it is valid, the earlier rules apply. Never ends.
    pub async fn reload_changes(&self, clock: Clock) {
        let mut files = self.watched.clone();
        loop {
            files.changed(clock).await;
            match self.read() {
                Ok(rules) => {
                    self.replace(rules);
                    tracing::info!("reloaded the access file; the new tokens and rules apply");
                }
                Err(error) => {
                    tracing::error!(%error, "failed to reload the access file; keeping the current tokens and rules");
                    self.reload_problem.store(Some(Arc::new(error.to_string())));
                }
            }
        }
    }

    /// Returns the error of the latest reload, or `None` if it succeeded.
    pub(crate) fn reload_problem(&self) -> Option<String> {
        let of_store = self.sources.lock().stored.as_ref().err().cloned();
        of_store.or_else(|| self.reload_problem.load().as_deref().cloned())
    }

    /// Loads and validates the file without applying it.
    pub(crate) fn read(&self) -> Result<AccessText, AccessError> {
        read_file(&self.path)
    }

    /// Applies what [`Self::read`] has returned.
    pub(crate) fn replace(&self, file: AccessText) {
        let mut sources = self.sources.lock();
        let earlier = std::mem::replace(&mut sources.file, file);
        for issuer in earlier.parsed.issuers {
            if !sources.has_issuer(&issuer.url) {
                sources.keys.remove(&issuer.url);
            }
        }
        self.combine(&sources);
        self.refetch_keys();
        self.reload_problem.store(None);
    }

    /// Applies the invitations and removals that the store has committed.
    pub(crate) fn set_stored(&self, stored: &StoredAccess) {
        let mut sources = self.sources.lock();
        sources.stored = StoredEntries::of(stored);
        self.combine(&sources);
    }

    fn combine(&self, Sources { file, stored, keys }: &Sources) {
        let enforce = |rules: AccessRules| {
            let jwts = Verifier::new(self.current().jwts.version + 1, rules.issuers.clone(), keys.clone());
            self.current.store(Arc::new(Enforced { rules, jwts }));
        };
        let Ok(stored) = stored else {
            return enforce(AccessRules::new(HashMap::new(), Vec::new()));
        };
        let combined = stored.apply_to(&file.parsed);

        for rule in stored.removed_from(&file.parsed).rules {
            let has_token = combined.tokens.values().any(|token| *token.identity == rule.identity);
            let has_workload = combined.has_workload(&rule.identity);
            if (has_token || has_workload) && !combined.rules.contains(&rule) {
                // `invite` refuses to add rules for a workload.
                let remedy = if has_workload {
                    "rename the identity in its [[issuer.workload]] and [[rule]] entries"
                } else {
                    "invite the identity again"
                };
                tracing::warn!(
                    identity = rule.identity,
                    prefix = rule.prefix,
                    "ignoring a rule in the access file because `ticketlock invite` has removed it; delete the rule, or \
                     {remedy}"
                );
            }
        }
        enforce(combined);
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the last valid version of the file, including changes that the periodic reload has not seen yet.
    pub(crate) fn latest_file(&self) -> AccessText {
        // Loading an unchanged file would repeat its warnings. The periodic reload reports errors.
        let has_changed = toml_text::read(&self.path).is_ok_and(|text| text != self.sources.lock().file.text);
        if has_changed && let Ok(file) = self.read() {
            self.replace(file);
        }
        self.sources.lock().file.clone()
    }

    /// Returns a number that is equal on servers with the same tokens and permissions, but does not reveal them.
    pub(crate) fn digest(&self) -> u64 {
        self.current().rules.digest
    }

    /// Returns the prefix of each rule: first those of the file, then the stored ones from oldest to newest.
    pub(crate) fn rule_prefixes(&self) -> Vec<String> {
        let rules = &self.current().rules.rules;
        rules.iter().map(|rule| rule.prefix.clone()).collect()
    }

    /// Returns the identities whose last access token expires soon, earliest first.
    pub(crate) fn expiring_tokens(&self) -> BTreeSet<TokenExpiry> {
        let now = unix_seconds();
        let rules = &self.current().rules;
        rules
            .expiries
            .iter()
            .filter(|expiry| expiry.is_near(now))
            .cloned()
            .collect()
    }

    fn current(&self) -> Guard<Arc<Enforced>> {
        self.current.load()
    }

    /// Identifies a client by the value of its header `authorization`.
    pub fn authenticate(self: &Arc<Self>, authorization: Option<&str>) -> Result<Caller, ApiError> {
        let token = authorization.map(|value| self.find(value)).transpose()?;
        let identity = match &token {
            None => ANONYMOUS.into(),
            Some(Credential::Stored(hash)) => self.current().rules.identity(hash)?,
            Some(Credential::Jwt(jwt)) => {
                jwt.check_expiry()?;
                Arc::clone(&jwt.identity)
            }
        };
        Ok(Caller(Some(Arc::new(Identified {
            access: Arc::clone(self),
            token,
            identity,
            outlasts_jwt: false,
        }))))
    }

    /// Looks up or verifies the token in an `authorization` header. Does not check its expiry.
    fn find(&self, authorization: &str) -> Result<Credential, ApiError> {
        let Enforced { rules, jwts } = &**self.current();
        let refused = |text| ApiError::new(ErrorReason::Unauthenticated, text);
        let token = header::after_scheme(authorization);
        let token = token.ok_or_else(|| refused("the authorization header must have the form `Bearer TOKEN`"))?;
        let unwrapped = header::unwrapped(token);
        if is_jwt(unwrapped)
            && let Some(jwt) = jwts.cached(unwrapped)
        {
            return Ok(Credential::Jwt(jwt));
        }

        // Order: a stored token can have the form of a JWT.
        let mut hashes = [token, unwrapped].into_iter().map(hash);
        if let Some(hash) = hashes.find(|hash| rules.tokens.contains_key(hash)) {
            return Ok(Credential::Stored(hash));
        }
        if !is_jwt(unwrapped) {
            return Err(refused(header::explain_unknown(unwrapped)));
        }
        match jwts.admit(unwrapped) {
            Ok(jwt) => Ok(Credential::Jwt(jwt)),
            Err(Rejection::Invalid(text)) => Err(ApiError::new(ErrorReason::Unauthenticated, text)),
            Err(Rejection::UnknownKey { issuer, key_id }) => Err(self.reject_unknown_key(&issuer, &key_id)),
        }
    }
}

impl AccessRules {
    /// Returns the prefixes of the rules that give a client this permission.
    fn prefixes<'a>(&'a self, caller: &'a Identified, permission: Allowed) -> impl Iterator<Item = &'a str> + Clone {
        let applies = move |rule: &&Rule| {
            let is_everybody = rule.identity == EVERYBODY && caller.token.is_some();
            (is_everybody || *rule.identity == *caller.identity) && rule.allow.contains(&permission)
        };
        self.rules.iter().filter(applies).map(|rule| rule.prefix.as_str())
    }

    /// Returns the identity for a token's hash. Fails if the token is unknown or has expired.
    fn identity(&self, token: &str) -> Result<Arc<str>, ApiError> {
        match self.tokens.get(token) {
            Some(found) if found.is_valid() => Ok(Arc::clone(&found.identity)),
            _ => Err(ApiError::new(
                ErrorReason::Unauthenticated,
                "the access token is unknown or has expired",
            )),
        }
    }
}

fn read_file(path: &Path) -> Result<AccessText, AccessError> {
    let name = ticketlock_input::shown_path(path);
    let text = toml_text::read(path).map_err(|error| AccessError::Read {
        path: name.clone(),
        error,
    })?;
    match file::parse(&text, |problem| tracing::warn!("access file {name}: {problem}")) {
        Ok(parsed) => Ok(AccessText { text, parsed }),
        Err(problem) => Err(AccessError::Invalid { path: name, problem }),
    }
}

/// The client that has sent a request. By default, it may do everything.
#[derive(Clone, Default)]
pub struct Caller(Option<Arc<Identified>>);

/// A client with an identity, and the rules that apply now.
struct CurrentRules<'a> {
    caller: &'a Identified,
    enforced: Guard<Arc<Enforced>>,
}

/// A permission or an action that a client has for all keys with a prefix.
pub(crate) struct PrefixPermission {
    pub name: &'static str,
    pub prefix: String,
}

/// A client of a server that has an access file.
#[derive(Clone)]
struct Identified {
    access: Arc<Access>,
    /// `None` if it is anonymous.
    token: Option<Credential>,
    identity: Arc<str>,
    /// See [`Caller::as_holder`].
    outlasts_jwt: bool,
}

#[derive(Clone)]
enum Credential {
    /// The hash of a token in the access file or the store.
    Stored(String),
    Jwt(Arc<Jwt>),
}

impl Identified {
    /// Returns the error for a `prefix` that begins with none of the `allowed` ones.
    fn refusal(&self, permission: Allowed, prefix: &str, allowed: &BTreeSet<&str>) -> ApiError {
        /// Bound: stop listing prefixes once the message reaches this size, because it is sent in a header.
        const MESSAGE_BYTES: usize = 400;

        let name = match permission {
            Allowed::Pool => "change the pool".to_owned(),
            other => format!("{other:?}").to_lowercase(),
        };
        let mut text = match prefix {
            "" => format!("identity {:?} may not {name} all keys", self.identity),
            _ => format!("identity {:?} may not {name} {}", self.identity, quoted_name(prefix)),
        };

        for (index, start) in allowed.iter().enumerate() {
            if index == 0 {
                text += &format!("; it has this permission only for keys that start with {start:?}");
            } else if text.len() + start.len() < MESSAGE_BYTES {
                text += &format!(" or {start:?}");
            } else {
                text += &format!(" or {} more", allowed.len() - index);
                break;
            }
        }
        if self.token.is_none() {
            // All five clients parse this suffix: do not reword it or append anything after it.
            text += "; clients without a token are anonymous";
        }

        let failure = ApiError::new(ErrorReason::PermissionDenied, text);
        match allowed.iter().find(|start| start.starts_with(prefix)) {
            Some(narrower) => failure.with("allowed_prefix", narrower),
            None => failure,
        }
    }
}

impl Caller {
    /// True if the client may do everything, because there is no access file.
    #[must_use]
    pub fn is_unrestricted(&self) -> bool {
        self.0.is_none()
    }

    /// True if the owner names of this client cannot be used by others.
    #[must_use]
    pub fn has_identity(&self) -> bool {
        self.0.as_ref().is_some_and(|caller| caller.token.is_some())
    }

    /// Returns the rules that apply now, or `None` if the client may do everything. Fails if its token has expired or
    /// was removed.
    fn current_rules(&self) -> Result<Option<CurrentRules<'_>>, ApiError> {
        let Some(caller) = &self.0 else { return Ok(None) };
        let enforced = caller.access.current();
        match &caller.token {
            None => {}
            Some(Credential::Stored(hash)) => drop(enforced.rules.identity(hash)?),
            Some(Credential::Jwt(jwt)) => {
                enforced.jwts.confirm(jwt)?;
                if !caller.outlasts_jwt {
                    jwt.check_expiry()?;
                }
            }
        }
        Ok(Some(CurrentRules { caller, enforced }))
    }

    /// Returns this client with checks that ignore the expiry of its JWT. Use it only for the locks that an open stream
    /// already has: the stream cannot present a new token, and would otherwise lose them while their holder works.
    pub(crate) fn as_holder(&self) -> Self {
        match &self.0 {
            Some(caller) if self.jwt().is_some() => Self(Some(Arc::new(Identified {
                outlasts_jwt: true,
                ..Identified::clone(caller)
            }))),
            _ => self.clone(),
        }
    }

    pub(crate) fn jwt(&self) -> Option<&Jwt> {
        match &self.0.as_ref()?.token {
            Some(Credential::Jwt(jwt)) => Some(jwt),
            _ => None,
        }
    }

    /// Checks if the client has a permission for all keys that start with `prefix`.
    #[inline]
    pub fn check(&self, permission: Permission, prefix: &str) -> Result<(), ApiError> {
        if self.is_unrestricted() {
            return Ok(());
        }
        self.check_rules(permission.into(), prefix)
    }

    /// True if the client may acquire at least one key.
    pub(crate) fn may_acquire_any(&self) -> bool {
        match self.current_rules() {
            Ok(Some(CurrentRules { caller, enforced })) => {
                enforced.rules.prefixes(caller, Allowed::Acquire).next().is_some()
            }
            Ok(None) => true,
            Err(_) => false,
        }
    }

    /// Returns the prefixes of the keys that start with `prefix` and that the client may inspect. They can overlap.
    /// Fails like [`check`](Self::check) if there are none.
    pub(crate) fn inspectable_below(&self, prefix: &str) -> Result<Vec<String>, ApiError> {
        let Some(CurrentRules { caller, enforced }) = self.current_rules()? else {
            return Ok(vec![prefix.to_owned()]);
        };
        let allowed = enforced.rules.prefixes(caller, Allowed::Inspect);
        let mut found = Vec::new();
        for start in allowed.clone() {
            if prefix.starts_with(start) {
                found.push(prefix.to_owned());
            } else if start.starts_with(prefix) {
                found.push(start.to_owned());
            }
        }

        if found.is_empty() {
            return Err(caller.refusal(Allowed::Inspect, prefix, &allowed.collect()));
        }
        Ok(found)
    }

    /// Like [`check`](Self::check), for an operator action, but also fails without an access file or a token. Returns
    /// the caller's identity. Requests from an admin connection bypass this check.
    pub(crate) fn check_action(&self, action: Action, prefix: &str) -> Result<&str, ApiError> {
        let Some(identity) = self.identity() else {
            let way_out = match self.0 {
                Some(_) => "the request has no access token",
                None => "this server has no access file (--access)",
            };
            let name = action.name();
            let text = format!(
                "this action requires an access token with the {name} permission, but {way_out}. Without a token, run \
                 the command on the active server's host, as root or the server's user"
            );
            return Err(ApiError::new(ErrorReason::PermissionDenied, text));
        };
        self.check_rules(action.into(), prefix)?;
        Ok(identity)
    }

    /// Lists the prefixes for which the client has the `inspect` permission or may perform an operator action.
    pub(crate) fn prefix_permissions(&self) -> Vec<PrefixPermission> {
        /// Bound: prefixes of each permission.
        const PREFIXES_MAX: usize = 100;

        if self.is_unrestricted() {
            return vec![PrefixPermission {
                name: "inspect",
                prefix: String::new(),
            }];
        }
        let Ok(Some(CurrentRules { caller, enforced })) = self.current_rules() else {
            return Vec::new();
        };

        let mut found = Vec::new();
        let mut add = |name: &'static str, allowed: Allowed| {
            let prefixes = BTreeSet::from_iter(enforced.rules.prefixes(caller, allowed));
            for prefix in prefixes.into_iter().take(PREFIXES_MAX) {
                let prefix = prefix.to_owned();
                found.push(PrefixPermission { name, prefix });
            }
        };

        add("inspect", Allowed::Inspect);
        if self.has_identity() {
            for action in Action::ALL {
                add(action.name(), action.into());
            }
        }
        found
    }

    /// Returns `None` without a token.
    pub(crate) fn identity(&self) -> Option<&str> {
        match &self.0 {
            Some(caller) if caller.token.is_some() => Some(&caller.identity),
            _ => None,
        }
    }

    /// Checks that a rule gives the client the permission for all keys with the prefix. The error names the prefixes
    /// that are allowed.
    fn check_rules(&self, permission: Allowed, prefix: &str) -> Result<(), ApiError> {
        let Some(CurrentRules { caller, enforced }) = self.current_rules()? else {
            return Ok(());
        };
        let allowed = enforced.rules.prefixes(caller, permission);
        if allowed.clone().any(|allowed| prefix.starts_with(allowed)) {
            return Ok(());
        }

        Err(caller.refusal(permission, prefix, &allowed.collect()))
    }

    /// Returns the full name of an owner that this client has stated. It begins with the identity, so nobody else can
    /// use it.
    pub fn full_owner(&self, stated: &str, bytes_max: usize) -> Result<Arc<str>, ApiError> {
        let Some(caller) = &self.0 else {
            return Ok(stated.into());
        };
        let owner = format!("{}/{stated}", caller.identity);
        if owner.len() > bytes_max {
            let problem = format!(
                "the value is {} bytes long, including the identity prefix; the limit is {bytes_max}",
                owner.len()
            );
            return Err(ApiError::field(ErrorReason::InvalidOwner, "owner", problem).with("limit", bytes_max));
        }
        Ok(owner.into())
    }

    /// True if this client may use the locks of an owner.
    #[must_use]
    pub fn owns(&self, owner: &str) -> bool {
        let Some(caller) = &self.0 else { return true };
        owner
            .split_once('/')
            .is_some_and(|(identity, _)| *identity == *caller.identity)
    }
}
