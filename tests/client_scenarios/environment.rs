//! Goal: clients work with the variables, tokens and certificates that people have, and never print a secret.

use std::fs::{self, File};
use std::net::TcpListener;

use tempfile::TempDir;
use test_support::certificates::Certified;
use test_support::cli_server::ServerProcess;
use test_support::programs::{serve_command, ticketlock_command};

use super::agent::{Agent, Language};

/// The credentials of a server and its clients. One certificate serves both sides.
struct CredentialFiles {
    folder: TempDir,
    token: String,
    key: String,
}

impl CredentialFiles {
    fn new() -> Self {
        let certified = Certified::self_signed(&["localhost"]);
        let mut files = Self {
            folder: tempfile::tempdir().expect("a folder"),
            token: String::new(),
            key: certified.key,
        };
        files.write("cert", certified.certificate);
        files.write("key", &files.key);
        let access = files.write("access", "[[rule]]\nidentity = \"*\"\nallow = [\"acquire\"]\n");
        let created = ticketlock_command()
            .args(["new-token", "test", "--access", &access])
            .output();
        files.token = String::from_utf8_lossy(&created.expect("it runs").stdout)
            .trim()
            .to_owned();
        files
    }

    fn path(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> String {
        fs::write(self.path(name), content).expect("written");
        self.path(name)
    }

    /// Starts a server with TLS. The options can name the files.
    fn serve(&self, options: &str) -> ServerProcess {
        let mut command = serve_command(&["--store=memory:", "--log=error", "--tls-cert=cert", "--tls-key=key"]);
        command.args(options.split_whitespace());
        let mut server = ServerProcess::spawn(command.current_dir(self.folder.path()));
        server.endpoint = server.endpoint.replace("http://127.0.0.1", "https://localhost");
        server
    }
}

pub fn the_system_has_authorities_and_a_proxy(language: Language) {
    let files = CredentialFiles::new();
    let server = files.serve("");
    // This proxy never responds.
    let proxy = TcpListener::bind("127.0.0.1:0").expect("a port");
    let proxy_url = format!("http://{}", proxy.local_addr().expect("an address"));
    let mut command = language.agent(&server.endpoint);
    command.envs(["http_proxy", "https_proxy", "HTTPS_PROXY", "grpc_proxy"].map(|name| (name, &proxy_url)));
    for name in ["no_proxy", "NO_PROXY"] {
        command.env_remove(name);
    }
    let mut agent = Agent::spawn(language, command.env("SSL_CERT_FILE", files.path("cert")));
    agent.lock("it", "k");
    agent.send("end");
    agent.expect_exit();
}

pub fn untidy_settings_work_and_stay_secret(language: Language) {
    let files = CredentialFiles::new();
    let server = files.serve("--access access --tls-client-ca cert");
    let mut command = language.agent(&format!(" {0} , {0},", server.endpoint));
    command
        .env("TICKETLOCK_TOKEN", "")
        .env("TICKETLOCK_TOKEN_FILE", files.write("token", "expired"));
    for (name, file) in [("CA", "cert"), ("CERT", "cert"), ("CERT_KEY", "key")] {
        command.env(format!("TICKETLOCK_{name}"), files.path(file));
    }
    let mut agent = Agent::spawn(
        language,
        command.stderr(File::create(files.path("log")).expect("a file")),
    );
    assert!(agent.ask("lock it k 30000 -", "failed").contains("UNAUTHENTICATED"));
    files.write("token", &files.token);
    agent.lock("it", "k");

    let mut output = String::new();
    for (setting, value, expected) in token_cases(&files).into_iter().chain(key_cases(&files)) {
        let mut command = format!("probe probe {} {setting}={}", server.endpoint, hex(value.as_bytes()));
        if setting == "cert_key" {
            command += &format!(" cert={}", hex(files.path("cert").as_bytes()));
        }
        agent.send(&command);
        let event = format!("{:?}", agent.next_event("probe"));
        assert!(
            expected.split('|').any(|it| event.contains(it)),
            "{setting} = {value:?}: {event}"
        );
        output += &event;
    }
    agent.send("end");
    agent.expect_exit();
    output += &String::from_utf8_lossy(&fs::read(files.path("log")).expect("the log"));
    assert!(output.matches("is empty").count() > 2, "the log has the errors, too");
    for secret in files
        .key
        .lines()
        .filter(|line| !line.starts_with('-'))
        .chain([files.token.as_str()])
    {
        assert_eq!(find_part(secret, &output), None, "{output}");
    }
}

/// A setting, its value, and words of which the result must contain one.
type SettingCase = (&'static str, String, &'static str);

fn token_cases(files: &CredentialFiles) -> Vec<SettingCase> {
    let token = &files.token;
    let texts = [
        (format!("\u{feff}{token}\r\n"), "unlocked"),
        (format!("\"Bearer {token}\""), "unlocked"),
        (format!(" bearer '{token}'\n"), "unlocked"),
        (format!("TOKEN={token}"), "UNAUTHENTICATED"),
        (format!("{token}\r\n{token}"), "line breaks"),
        (format!("\u{201c}{token}\u{1}"), "invalid characters"),
        (files.key.clone(), "line breaks"),
    ];
    let mut cases = vec![
        ("token_file", files.write("empty", "\u{feff}\r\n"), "is empty"),
        ("token_file", files.write("nothing", ""), "is empty"),
        ("token_file", token.clone(), "TICKETLOCK_TOKEN_FILE"),
    ];
    for (number, (text, expected)) in texts.into_iter().enumerate() {
        cases.push(("token_file", files.write(&format!("token{number}"), &text), expected));
        cases.push(("token", text, expected));
    }
    cases
}

fn key_cases(files: &CredentialFiles) -> Vec<SettingCase> {
    let key = &files.key;
    let values = [
        files.write("one line", key.replace('\n', " ")),
        files.write("escaped", key.replace('\n', "\\n")),
        files.write("cut", key.get(..150).expect("a longer key")),
        files.write("mislabelled", key.replace("PRIVATE KEY", "CERTIFICATE")),
        files.path("token"),
        key.clone(),
    ];
    let cases = |value: String| {
        [
            ("ca", value.clone(), "TICKETLOCK_CA"),
            ("cert_key", value, "TICKETLOCK_CERT_KEY|unlocked"),
        ]
    };
    values.into_iter().flat_map(cases).collect()
}

/// Finds ten characters of the secret as text, or as hexadecimal or decimal numbers with any separators.
fn find_part(secret: &str, output: &str) -> Option<String> {
    let squeeze = |text: &str| {
        text.to_lowercase()
            .replace("0x", "")
            .replace("\\x", "")
            .replace(|it: char| !it.is_alphanumeric(), "")
    };
    let output = squeeze(output);
    let forms = |part: &[u8]| {
        [
            squeeze(&String::from_utf8_lossy(part)),
            hex(part),
            part.iter().map(u8::to_string).collect(),
        ]
    };
    secret
        .as_bytes()
        .windows(10)
        .flat_map(forms)
        .find(|form| output.contains(form))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn parts_of_secrets_are_found() {
    let part = b"cdefghijklm";
    for output in ["cdefg\nhijklm".to_owned(), format!("{part:?}"), format!("{part:#X?}")] {
        assert!(find_part("abcdefghijklmnop", &output).is_some(), "{output}");
    }
}
