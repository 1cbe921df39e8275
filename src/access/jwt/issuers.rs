//! The `[[issuer]]` entries of the access file, and how their workloads match a token's claims.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use http::Uri;
use serde::Deserialize;
use serde_json::Value as Json;
use toml::{Spanned, Table, Value};

/// The claims that tie a token to one customer of its issuer. Names of repositories and projects are not among them,
/// because they can pass to strangers.
const PINNING_CLAIMS: [&[&str]; 4] = [
    &["sub"],
    &["kubernetes.io", "namespace"],
    &["repository_id"],
    &["project_id"],
];
const UNPINNED: &str = "this workload would admit strangers; its claims must include sub, repository_id (GitHub), \
     project_id (GitLab), or \"kubernetes.io\".namespace, with the quotes";
/// How the URLs of GitHub's issuers start, including those of enterprises.
const GITHUB_URL_START: &str = "https://token.actions.";
/// How a GitHub subject that names a repository starts. Any repository can customize its subject, and so obtain
/// others, such as `environment:prod`.
const REPOSITORY_SUBJECTS: [&str; 3] = ["repo:", "repository:", "repository_id:"];
const SHARED_SUBJECT: &str = "this workload would admit strangers, because any GitHub repository can customize its \
     sub; add repository_id, or use a sub that starts with repo:";
const EVENT_CLAIM: &str = "event_name";
/// The GitHub event that runs in a repository's name for a stranger's pull request.
const UNTRUSTED_EVENT: &str = "pull_request_target";

/// An `[[issuer]]` as it is written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(in crate::access) struct IssuerEntry {
    url: Spanned<String>,
    audience: Spanned<String>,
    keys_url: Option<Spanned<String>>,
    ca_file: Option<PathBuf>,
    token_file: Option<Spanned<PathBuf>>,
    #[serde(default)]
    workload: Vec<WorkloadEntry>,
}

impl IssuerEntry {
    pub(in crate::access) fn identities(&self) -> impl Iterator<Item = &Spanned<String>> {
        self.workload.iter().map(|workload| &workload.identity)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WorkloadEntry {
    identity: Spanned<String>,
    claims: Spanned<Table>,
}

/// The location of an invalid value in the file, and what is wrong with it.
type Problem = (Range<usize>, &'static str);

pub(in crate::access) struct Issuer {
    /// The `iss` claim of its tokens.
    pub url: String,
    pub audience: String,
    /// Replaces OIDC discovery.
    pub keys_url: Option<Uri>,
    /// Replaces the system trust store.
    pub ca_file: Option<PathBuf>,
    /// The bearer token for `keys_url`.
    pub token_file: Option<PathBuf>,
    /// The first one that matches a token applies.
    pub workloads: Vec<Workload>,
}

pub(in crate::access) struct Workload {
    pub identity: Arc<str>,
    /// The accepted values of each claim, by its path through nested objects.
    pub claims: BTreeMap<Vec<String>, BTreeSet<String>>,
}

/// Validates the entries of a file, except for their identities.
pub(in crate::access) fn parse(entries: Vec<IssuerEntry>) -> Result<Vec<Arc<Issuer>>, Problem> {
    let mut issuers: Vec<Arc<Issuer>> = Vec::new();
    for entry in entries {
        if issuers.iter().any(|earlier| earlier.url == *entry.url.get_ref()) {
            let problem = "an earlier [[issuer]] has the same url; move these workloads there";
            return Err((entry.url.span(), problem));
        }
        issuers.push(Arc::new(Issuer::parse(entry)?));
    }
    Ok(issuers)
}

/// Parses an HTTPS URL without credentials, which could end up in a log.
pub(super) fn https_url(text: &str) -> Option<Uri> {
    let url: Uri = text.parse().ok()?;
    let is_valid = url.scheme_str() == Some("https") && !url.authority()?.as_str().contains('@');
    is_valid.then_some(url)
}

impl Issuer {
    fn parse(entry: IssuerEntry) -> Result<Self, Problem> {
        let keys_url = entry.keys_url.map(|url| {
            let problem = "keys_url must be an https:// URL without a user or password";
            https_url(url.get_ref()).ok_or((url.span(), problem))
        });
        let keys_url = keys_url.transpose()?;

        // Kubernetes also accepts an issuer name that is not a URL.
        let url = entry.url.get_ref();
        if url.is_empty() || (keys_url.is_none() && https_url(url).is_none()) {
            let problem =
                "url must be the iss claim of the issuer's tokens: an https:// URL without a user or password";
            return Err((entry.url.span(), problem));
        }
        if let (Some(file), None) = (&entry.token_file, &keys_url) {
            let problem = "token_file requires keys_url, the only URL to which that token is sent";
            return Err((file.span(), problem));
        }

        let audience = entry.audience.get_ref();
        let is_platform = audience.trim_end_matches('/') == url.trim_end_matches('/')
            || audience.starts_with("https://kubernetes.default.svc");
        if audience.trim().is_empty() || is_platform {
            let problem = "audience must name this Ticketlock service, such as https://locks.example.com; a token \
                           for the issuer or the Kubernetes API would work there too";
            return Err((entry.audience.span(), problem));
        }

        let is_github = url.starts_with(GITHUB_URL_START);
        let workloads = entry.workload.into_iter().map(|it| Workload::parse(it, is_github));
        Ok(Self {
            url: entry.url.into_inner(),
            audience: entry.audience.into_inner(),
            keys_url,
            ca_file: entry.ca_file,
            token_file: entry.token_file.map(Spanned::into_inner),
            workloads: workloads.collect::<Result<_, _>>()?,
        })
    }

    /// Returns the identity for verified claims. The error only describes a workload that pins the token's own subject,
    /// namespace or project, so strangers learn nothing about the entries.
    pub(in crate::access) fn identify(&self, claims: &Json) -> Result<&Arc<str>, String> {
        let mut closest = None;
        for workload in &self.workloads {
            match workload.find_mismatch(claims) {
                None => return Ok(&workload.identity),
                Some(claim) if workload.is_pinned_to(claims) => closest = closest.or(Some(claim)),
                Some(_) => {}
            }
        }

        let problem = "the JWT matches no [[issuer.workload]] in the server's access file";
        Err(match closest {
            Some(claim) => format!("{problem}; the closest entry does not list its {claim}"),
            None => format!(
                "{problem}; if this workload should have access, add one for its {}",
                describe_pin(claims)
            ),
        })
    }
}

/// Names the claim with which an entry would pin this token. An ID comes with its value, which the subject does not show.
fn describe_pin(claims: &Json) -> String {
    let describe = |name: &str| {
        let id: u64 = claims.get(name)?.as_str()?.parse().ok()?;
        Some(format!("{name} {id}"))
    };
    let id = ["repository_id", "project_id"].into_iter().find_map(describe);
    id.unwrap_or_else(|| "subject or namespace".to_owned())
}

impl Workload {
    fn parse(entry: WorkloadEntry, is_github: bool) -> Result<Self, Problem> {
        let mut workload = Self {
            identity: entry.identity.into_inner().into(),
            claims: BTreeMap::new(),
        };
        let span = entry.claims.span();
        let added = workload.add_claims(&[], entry.claims.get_ref());
        added.map_err(|problem| (span.clone(), problem))?;
        if !workload.claims.keys().any(|path| is_pinning(path)) {
            return Err((span, UNPINNED));
        }
        if is_github && !workload.names_repository() {
            return Err((span, SHARED_SUBJECT));
        }
        Ok(workload)
    }

    fn names_repository(&self) -> bool {
        let is_repository = |subject: &String| REPOSITORY_SUBJECTS.iter().any(|start| subject.starts_with(start));
        let mut claims = self.claims.iter();
        claims
            .any(|(path, values)| path == &["repository_id"] || (path == &["sub"] && values.iter().all(is_repository)))
    }

    fn add_claims(&mut self, parent: &[String], table: &Table) -> Result<(), &'static str> {
        for (name, value) in table {
            let mut path = parent.to_vec();
            path.push(name.clone());
            let listed = match value {
                Value::Table(nested) if !nested.is_empty() => {
                    self.add_claims(&path, nested)?;
                    continue;
                }
                Value::Array(values) if !values.is_empty() => values.as_slice(),
                other => std::slice::from_ref(other),
            };

            let mut accepted = BTreeSet::new();
            for value in listed {
                let text = value.as_str().filter(|text| !text.is_empty());
                let problem = "each claim must be a non-empty string or a list of them; quote numbers and true";
                accepted.insert(text.ok_or(problem)?.to_owned());
            }
            if accepted.iter().any(|text| text.contains('*')) {
                return Err("claims are matched exactly, so * is not a wildcard; list each value, or omit the claim");
            }
            self.claims.insert(path, accepted);
        }
        Ok(())
    }

    /// Returns the name of a claim that keeps the token from matching.
    fn find_mismatch(&self, claims: &Json) -> Option<String> {
        if let Some(path) = self.claims.keys().find(|path| !self.accepts(path, claims)) {
            return Some(path.join("."));
        }
        let is_untrusted = claims.get(EVENT_CLAIM).is_some_and(|event| event == UNTRUSTED_EVENT);
        let lists_events = self.claims.keys().any(|path| path == &[EVENT_CLAIM]);
        (is_untrusted && !lists_events).then(|| format!("{EVENT_CLAIM}, {UNTRUSTED_EVENT}"))
    }

    fn is_pinned_to(&self, claims: &Json) -> bool {
        let mut paths = self.claims.keys();
        paths.any(|path| is_pinning(path) && self.accepts(path, claims))
    }

    fn accepts(&self, path: &[String], claims: &Json) -> bool {
        let claim = path.iter().try_fold(claims, |parent, name| parent.get(name));
        match (self.claims.get(path), claim) {
            (Some(accepted), Some(Json::String(value))) => accepted.contains(value),
            _ => false,
        }
    }
}

fn is_pinning(path: &[String]) -> bool {
    PINNING_CLAIMS.iter().any(|pinning| path == *pinning)
}
