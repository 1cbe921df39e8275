//! Test cases with several processes that compete for a lock.

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;

use test_support::programs::{isolated, shift_clocks};
use test_support::store_fixture::{StoreFixture, connect_locker, parse_config};
use ticketlock_recipes::Stores;
use ticketlock_recipes::locker::LockOptions;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

const ROUNDS: usize = 1_000;

/// A process that competes for a lock, and reads commands from the test.
pub struct Competitor {
    _child: Child,
    commands: ChildStdin,
    responses: Lines<BufReader<ChildStdout>>,
}

impl Competitor {
    pub fn start(mut command: Command) -> Self {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("this test needs Python packages: run `scripts/prepare.sh test`");
        let commands = child.stdin.take().expect("piped");
        let responses = BufReader::new(child.stdout.take().expect("piped")).lines();
        Self {
            _child: child,
            commands,
            responses,
        }
    }

    /// Starts this program as a process that competes for `key`. `clock_offset` shifts its clocks.
    pub fn start_this_program(fixture: &StoreFixture, key: &str, clock_offset: Option<&str>) -> Self {
        let mut command = isolated(std::env::current_exe().expect("a path"));
        command.args(["compete", &fixture.config_json, key]);
        if let Some(offset) = clock_offset {
            shift_clocks(&mut command, offset);
        }
        Self::start(command.into())
    }

    /// Sends a command and returns the response.
    pub async fn send_command(&mut self, command: &str) -> String {
        self.commands
            .write_all(format!("{command}\n").as_bytes())
            .await
            .expect("the process reads its input");
        let response = self.responses.next_line().await.expect("UTF-8");
        response.expect("a response")
    }
}

/// Runs the process of a competitor: it reads the commands `try` and `release`, and prints their results.
pub async fn compete(mut arguments: impl Iterator<Item = String>) {
    let config = parse_config(&arguments.next().expect("a configuration"));
    let key = &arguments.next().expect("a key");
    let locker = connect_locker(&config, "competitor", &Stores::default()).await;
    let mut commands = BufReader::new(tokio::io::stdin()).lines();
    while let Some(command) = commands.next_line().await.expect("UTF-8") {
        let response = match command.as_str() {
            "try" if locker.try_lock(key, LockOptions::default()).await.expect("available") => {
                format!("won {}", locker.fencing_token(key).expect("held"))
            }
            "try" => "lost".to_owned(),
            _ => {
                locker.unlock(key).await.expect("held");
                "released".to_owned()
            }
        };
        tokio::io::stdout()
            .write_all(format!("{response}\n").as_bytes())
            .await
            .expect("the test reads the output");
        tokio::io::stdout().flush().await.expect("the test reads the output");
    }
}

/// In each round, exactly one of the competitors gets the lock, and its token is the largest so far.
async fn run_rounds(mut competitors: [Competitor; 2]) {
    let mut largest = 0;
    let mut wins = [0, 0];
    for round in 0..ROUNDS {
        let [first, second] = &mut competitors;
        let responses: [String; 2] = tokio::join!(first.send_command("try"), second.send_command("try")).into();
        let tokens = responses
            .each_ref()
            .map(|response| response.strip_prefix("won ").map(|token| token.parse::<u64>()));
        let winner = match tokens {
            [Some(Ok(token)), None] | [None, Some(Ok(token))] if token > largest => {
                largest = token;
                usize::from(responses.first().is_some_and(|response| response == "lost"))
            }
            _ => panic!("round {round}: {responses:?} after token {largest}"),
        };
        let released = competitors
            .get_mut(winner)
            .expect("one of two")
            .send_command("release")
            .await;
        assert_eq!(released, "released");
        *wins.get_mut(winner).expect("one of two") += 1;
    }
    assert!(!wins.contains(&0), "the processes did not compete: {wins:?}");
}

pub async fn two_processes_compete(fixture: Arc<StoreFixture>) {
    run_rounds([(); 2].map(|()| Competitor::start_this_program(&fixture, "competition", None))).await;
}

/// A process with a wrong clock cannot acquire a lock before it is released.
pub async fn the_clocks_of_clients_do_not_matter(fixture: Arc<StoreFixture>) {
    let holder = fixture.locker("holder").await;
    holder.lock("clocks", LockOptions::default()).await.expect("free");
    for shift in ["+2d", "-2d"] {
        let mut competitor = Competitor::start_this_program(&fixture, "clocks", Some(shift));
        assert_eq!(
            competitor.send_command("try").await,
            "lost",
            "its clock is off by {shift}"
        );
    }
    holder.unlock("clocks").await.expect("held");
}

/// A Python program, which implements the documented format, competes with this program.
pub async fn a_python_program_competes(fixture: Arc<StoreFixture>) {
    let target = PathBuf::from(env!("CARGO_TARGET_TMPDIR"));
    let python = target.parent().expect("the target folder").join("venv/bin/python");
    let mut command = Command::new(python);
    command.arg(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/python/database_competitor.py"
    ));
    command.args([&fixture.config_json, "with Python"]);
    run_rounds([
        Competitor::start(command),
        Competitor::start_this_program(&fixture, "with Python", None),
    ])
    .await;
}
