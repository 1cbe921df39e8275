//! The real program with a configuration file, a directory and an audit log, for tests that restart it or need its settings.

#![expect(clippy::indexing_slicing, reason = "tests")]

use std::fs;

use serde_json::Value;
use tempfile::TempDir;
use test_support::calls::{self, LockClient, event, granted, lock, request};
use test_support::cli_server::ServerProcess;
use test_support::programs::serve_command;
use ticketlock::internals::access::hash;
use ticketlock_proto::v1;
use ticketlock_proto::v1::control_service_client::ControlServiceClient;
use ticketlock_proto::v1::operator_service_client::OperatorServiceClient;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

/// The identities of [`Site::with_tokens`], and what they may do with all keys.
const IDENTITIES: [(&str, &str); 3] = [
    ("ops", r#"["inspect", "cancel", "freeze", "pool", "promote", "forget"]"#),
    ("team", r#"["acquire", "inspect", "freeze", "pool", "promote"]"#),
    ("blind", r#"["acquire", "freeze", "promote"]"#),
];

pub struct Site {
    process: ServerProcess,
    folder: TempDir,
}

impl Site {
    /// Starts a server with these lines in its configuration file.
    pub fn start(settings: &str) -> Self {
        Self::start_in(tempfile::tempdir().expect("a folder"), settings)
    }

    /// As [`start`](Self::start), with an access file.
    pub fn with_tokens(settings: &str) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let mut access = String::new();
        for (identity, permissions) in IDENTITIES {
            let hash = hash(&format!("secret of {identity}"));
            access += &format!("[[token]]\nidentity = {identity:?}\nsha256 = {hash:?}\n");
            access += &format!("[[rule]]\nidentity = {identity:?}\nallow = {permissions}\n");
        }
        fs::write(folder.path().join("access.toml"), access).expect("written");
        Self::start_in(folder, &format!("access = 'access.toml'\n{settings}"))
    }

    fn start_in(folder: TempDir, settings: &str) -> Self {
        // The server rejects an empty file.
        let settings = format!("{settings}\n# End of the settings.");
        fs::write(folder.path().join("settings.toml"), settings).expect("written");
        let process = serve(&folder);
        Self { process, folder }
    }

    /// Kills the server, and starts it again on other ports.
    pub fn restart(self) -> Self {
        let Self { process, folder } = self;
        drop(process);
        let process = serve(&folder);
        Self { process, folder }
    }

    pub async fn channel(&self) -> Channel {
        connect(self.process.endpoint.clone()).await
    }

    pub async fn locks(&self) -> LockClient {
        LockClient::new(self.channel().await)
    }

    /// Returns a client on the socket for operators, which needs no token.
    pub async fn control(&self) -> ControlServiceClient<Channel> {
        ControlServiceClient::new(self.socket().await)
    }

    /// As [`control`](Self::control).
    pub async fn operator(&self) -> OperatorServiceClient<Channel> {
        OperatorServiceClient::new(self.socket().await)
    }

    async fn socket(&self) -> Channel {
        let request = v1::GetServerInfoRequest {};
        let request = crate::access::with_token(self.identity_for_reads(), request);
        let info = self.locks().await.get_server_info(request).await.expect("answered");
        connect(format!("unix:{}", info.get_ref().admin_socket)).await
    }

    fn identity_for_reads(&self) -> Option<&'static str> {
        self.folder.path().join("access.toml").exists().then_some("ops")
    }

    /// Acquires a lock that is free, and releases it with an outcome.
    pub async fn run(&self, request: v1::LockRequest, status: v1::OutcomeStatus) {
        let key = request.key.clone();
        let (_stream, grant) = self.acquire(request).await;
        self.unlock(unlock_with(&key, &grant, status)).await;
    }

    /// Acquires a lock that is free.
    pub async fn acquire(&self, request: v1::LockRequest) -> (Streaming<v1::LockResponse>, v1::Granted) {
        let mut stream = lock(&mut self.locks().await, request).await.expect("accepted");
        let grant = granted(&mut stream).await;
        (stream, grant)
    }

    /// Requests a lock that is not free. Returns its stream and its ticket.
    pub async fn enqueue(&self, request: v1::LockRequest) -> (Streaming<v1::LockResponse>, u64) {
        let mut stream = lock(&mut self.locks().await, request).await.expect("accepted");
        let ticket = calls::queued(&mut stream).await.ticket;
        (stream, ticket)
    }

    /// Sends a request that is refused at once.
    pub async fn refusal(&self, request: v1::LockRequest) -> v1::Refused {
        let mut stream = lock(&mut self.locks().await, request).await.expect("accepted");
        refused(&mut stream).await
    }

    pub async fn unlock(&self, request: v1::UnlockRequest) -> v1::UnlockResponse {
        let response = self.locks().await.unlock(request).await.expect("answered");
        assert_eq!(response.get_ref().result(), v1::UnlockResult::Released);
        response.into_inner()
    }

    pub async fn get(&self, key: &str) -> v1::LockInfo {
        let request = v1::GetLockRequest {
            key: key.into(),
            ..Default::default()
        };
        let request = crate::access::with_token(self.identity_for_reads(), request);
        let response = self.locks().await.get_lock(request).await.expect("answered");
        response.into_inner().lock.expect("a key")
    }

    /// Returns the history of a key, with the changes of the test in the request.
    pub async fn history(&self, key: &str, change: impl FnOnce(&mut v1::GetHistoryRequest)) -> v1::GetHistoryResponse {
        let mut request = v1::GetHistoryRequest {
            key: key.into(),
            limit: 100,
            ..Default::default()
        };
        change(&mut request);
        let request = crate::access::with_token(self.identity_for_reads(), request);
        let response = self.locks().await.get_history(request).await;
        response.expect("answered").into_inner()
    }

    /// Returns the value of a series, which is given with its labels.
    pub async fn metric(&self, series: &str) -> f64 {
        let mut words = self.process.announcement.split_whitespace();
        let address = words.find_map(|word| word.strip_prefix("http=")).expect("an address");
        let (_, text) = exchange(address, "GET /metrics HTTP/1.0\r\n\r\n").await;
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
        value.expect(series).parse().expect("a number")
    }

    /// Calls the HTTP API. Returns the status and the body.
    pub async fn post(&self, identity: &str, path: &str, body: &str) -> (u16, Value) {
        let length = body.len();
        let headers =
            format!("Host: localhost\r\nAuthorization: Bearer secret of {identity}\r\nContent-Length: {length}");
        let address = self.process.endpoint.trim_start_matches("http://");
        let (status, text) = exchange(address, &format!("POST {path} HTTP/1.0\r\n{headers}\r\n\r\n{body}")).await;
        (status, serde_json::from_str(&text).expect("JSON"))
    }

    /// Returns the records of the audit log for an operation. Each has its `result`, too.
    pub fn audited(&self, operation: &str) -> Vec<Value> {
        let log = fs::read_to_string(self.folder.path().join("audit")).expect("written");
        let records = Vec::from_iter(log.lines().map(|line| line.parse::<Value>().expect("JSON")));
        let mut found = Vec::new();
        for [start, end] in records.as_chunks::<2>().0 {
            if start["operation"] == operation {
                let mut record = start.clone();
                record["result"] = end["result"].clone();
                found.push(record);
            }
        }
        found
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.path().join("log")).expect("written")
    }
}

fn serve(folder: &TempDir) -> ServerProcess {
    let log = fs::File::create(folder.path().join("log")).expect("created");
    let mut command = serve_command(&["--config=settings.toml", "--audit-log=audit"]);
    command.env("XDG_STATE_HOME", folder.path());
    ServerProcess::spawn(command.current_dir(folder.path()).stderr(log))
}

async fn connect(address: String) -> Channel {
    let endpoint = Endpoint::from_shared(address).expect("an address");
    endpoint.connect().await.expect("connects")
}

/// Sends an HTTP request, and returns the status and the body of the response.
async fn exchange(address: &str, request: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).await.expect("connects");
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("read");
    let (head, body) = response.split_once("\r\n\r\n").expect("a head");
    let status = head.split(' ').nth(1).expect("a status");
    (status.parse().expect("a number"), body.to_owned())
}

/// Returns the next event, which must be a refusal.
pub async fn refused(stream: &mut Streaming<v1::LockResponse>) -> v1::Refused {
    match event(stream).await {
        v1::lock_response::Event::Refused(refused) => refused,
        other => panic!("a refusal was expected, not {other:?}"),
    }
}

/// Returns the request of a job that is to succeed once.
pub fn once(key: &str, owner: &str, id: &str) -> v1::LockRequest {
    v1::LockRequest {
        once: Some(id.into()),
        ..request(key, owner)
    }
}

pub fn deployment(key: &str, owner: &str, number: u64) -> v1::LockRequest {
    v1::LockRequest {
        newest: true,
        sequence: Some(number),
        ..request(key, owner)
    }
}

/// Returns the request of a job without conditions.
pub fn recorded(key: &str, owner: &str) -> v1::LockRequest {
    v1::LockRequest {
        record_run: true,
        ..request(key, owner)
    }
}

/// Returns a request for members of a pool.
pub fn members(key: &str, owner: &str, permits: u32) -> v1::LockRequest {
    v1::LockRequest {
        mode: v1::LockMode::Permits.into(),
        permits,
        ..recorded(key, owner)
    }
}

/// Returns the request of a command that runs within these locks.
pub fn within(enclosing: &[&str], key: &str, owner: &str) -> v1::LockRequest {
    let keys = enclosing.iter().map(ToString::to_string).collect();
    v1::LockRequest {
        enclosing: Some(Box::new(v1::EnclosingLocks { keys })),
        ..request(key, owner)
    }
}

pub fn unlock_with(key: &str, grant: &v1::Granted, status: v1::OutcomeStatus) -> v1::UnlockRequest {
    let outcome = v1::Outcome {
        status: status.into(),
        note: String::new(),
    };
    v1::UnlockRequest {
        outcome: Some(outcome),
        ..calls::unlock(key, "", grant.fencing_token)
    }
}

/// Returns the owners of the events, the latest first.
pub fn owners(history: &v1::GetHistoryResponse) -> Vec<&str> {
    let events = history.events.iter().filter_map(|past| past.event.as_ref());
    events.map(|event| event.owner.as_str()).collect()
}
