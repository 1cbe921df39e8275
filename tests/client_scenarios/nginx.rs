//! Goal: calls of each kind finish with their true results, and locks stay, while a proxy ends connections or limits their streams.

use std::fs;
use std::net::TcpStream;
use std::process::{Child, Command};

use tempfile::TempDir;
use test_support::agent_programs::prepared;
use test_support::cli_server::ServerProcess;
use test_support::ports::free_port;
use test_support::wait::wait_until;

use super::agent::{Agent, Language};

/// The number of calls of one kind that run at the same time.
const CALLS: usize = 25;

/// A running nginx, which is killed when this is dropped.
struct Nginx {
    child: Child,
    endpoint: String,
    _folder: TempDir,
}

impl Nginx {
    fn start(server: &ServerProcess, directive: &str) -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let address = format!("127.0.0.1:{}", free_port());
        let upstream = server.endpoint.trim_start_matches("http://");
        let configuration = format!(
            "daemon off; master_process off; user root; pid nginx.pid; error_log stderr; events {{}}
            http {{
                access_log off; client_max_body_size 0;
                client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
                server {{ listen {address} http2; {directive}; location / {{ grpc_pass {upstream}; }} }}
            }}"
        );
        fs::write(folder.path().join("nginx.conf"), configuration).expect("written");
        let mut command = Command::new(prepared("tools/proxies/usr/sbin/nginx"));
        command
            .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
            .arg(folder.path());
        let nginx = Self {
            child: command.spawn().expect("nginx starts"),
            endpoint: format!("http://{address}"),
            _folder: folder,
        };
        wait_until("nginx listens", || TcpStream::connect(&address).is_ok());
        nginx
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Sends a command for each number at once, and returns the values of their events. The name of each is `call` with its number.
#[track_caller]
fn ask_all(agent: &mut Agent, command: impl Fn(usize) -> String, expected: &str) -> Vec<String> {
    for number in 0..CALLS {
        agent.send(&command(number));
    }
    let mut values = Vec::new();
    for number in 0..CALLS {
        values.push(agent.expect(&format!("call{number}"), expected));
    }
    values
}

fn check_calls(language: Language, directive: &str) {
    let server = ServerProcess::start();
    let nginx = Nginx::start(&server, directive);
    let mut agent = Agent::start(language, &nginx.endpoint);
    agent.ask("lock holder k 30000 - label=holder", "granted");
    agent.ask("lock waiter k 30000 - label=waiter", "queued");

    let lock = |number| format!("lock call{number} key{number} 600000 - detach");
    let tokens = ask_all(&mut agent, lock, "detached");
    let token = |number: usize| tokens.get(number).expect("a token for each call");

    let states = ask_all(&mut agent, |number| format!("get call{number} k"), "state");
    assert_eq!(states, ["holder/waiter"; CALLS]);

    let renew = |number| format!("renew call{number} key{number} {} 600000", token(number));
    let leases = ask_all(&mut agent, renew, "valid");
    assert!(leases.iter().all(|seconds| seconds != "0"), "{leases:?}");

    // A client that drops a response, and repeats the call, reports false.
    let unlock = |number| format!("unlock_token call{number} key{number} {}", token(number));
    assert_eq!(ask_all(&mut agent, unlock, "released"), ["true"; CALLS]);

    assert!(agent.is_held("holder"));
    agent.unlock("holder");
    agent.expect_grant("waiter");
    agent.unlock("waiter");
}

/// nginx sends GOAWAY after this many calls, and finishes the open ones. Its default is 1,000.
pub fn calls_finish_while_a_proxy_ends_connections(language: Language) {
    check_calls(language, "keepalive_requests 7");
}

pub fn calls_finish_if_a_proxy_ends_each_connection_at_once(language: Language) {
    check_calls(language, "keepalive_timeout 0");
}

pub fn calls_finish_if_a_proxy_allows_one_stream(language: Language) {
    check_calls(language, "http2_max_concurrent_streams 1");
}

pub fn calls_finish_if_a_proxy_allows_ten_streams(language: Language) {
    check_calls(language, "http2_max_concurrent_streams 10");
}
