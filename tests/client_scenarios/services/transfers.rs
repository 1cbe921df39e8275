//! Goal: with the statements of the guide to fencing, all clients make transfers without losing money, although holders
//! stall beyond their leases and the server is killed.
//!
//! Each agent locks the accounts. A thread of the test is its work: it sends the statements to PostgreSQL with the
//! agent's tokens, and stalls together with the agent.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::process::Signal;
use test_support::cli_server::ServerProcess;
use test_support::databases::{Database, DatabaseKind};
use test_support::side_by_side;
use test_support::wait::wait_until;
use tokio::runtime::Runtime;
use tokio_postgres::{NoTls, SimpleQueryMessage};

use super::scene::{Form, grants, result_of};
use super::several_keys::UNUSUAL_KEYS;
use crate::agent::Agent;

const GUIDE: &str = include_str!("../../../docs/guides/fencing.md");
const ACCOUNTS: [&str; 5] = ["ann", "bob", "cleo", UNUSUAL_KEYS[0], UNUSUAL_KEYS[1]];
const FORMS: [Form; 5] = [Form::Rust, Form::Python, Form::TypeScript, Form::Java, Form::Go];

#[test]
fn no_money_is_lost_with_the_fence() {
    assert_eq!(total_after_transfers(|token| token), 0);
}

#[test]
fn money_is_lost_if_all_holders_send_the_same_token() {
    assert_ne!(total_after_transfers(|_| 1), 0);
}

/// The accounts begin without rows, so their total should stay 0.
fn total_after_transfers(fence: fn(u64) -> u64) -> i64 {
    let folder = tempfile::tempdir().expect("a folder");
    let store = format!("file:{}", folder.path().join("store").display());
    let server = ServerProcess::start_with(&store, "127.0.0.1:0");
    let endpoint = server.endpoint.clone();
    let bank = Bank {
        database: Database::start(DatabaseKind::Postgres, None),
        runtime: Runtime::new().expect("a runtime"),
        fence,
    };
    bank.database.psql(between("```sql", "```"));

    // The clients take turns to cause faults, while all others go on.
    let server = Mutex::new(Some(server));
    let turn = AtomicUsize::new(0);
    side_by_side(FORMS.into_iter().enumerate(), |(index, form)| {
        let _ends_others = EndsTurns(&turn);
        let mut teller = Teller {
            agent: form.start(&endpoint, &[]),
            connection: bank.connect(),
            bank: &bank,
            transfers: 0,
        };
        for awaited in 0..FORMS.len() {
            if awaited == index {
                wait_until("a transfer succeeds", || teller.transfer(None));
                for stall in [Stall::AfterReading, Stall::InTransaction] {
                    wait_until("a transfer has stalled", || teller.transfer(Some(stall)));
                }
                let mut server = server.lock().expect("no panic");
                *server = server.take().map(|server| server.kill_and_restart(&store));
                turn.fetch_add(1, Ordering::SeqCst);
            }
            wait_until("the next turn", || {
                teller.transfer(None) && turn.load(Ordering::SeqCst) > awaited
            });
        }
    });
    bank.database
        .psql("SELECT sum(balance) FROM accounts")
        .parse()
        .expect("a number")
}

/// Keeps the other threads from waiting for one that has failed.
struct EndsTurns<'a>(&'a AtomicUsize);

impl Drop for EndsTurns<'_> {
    fn drop(&mut self) {
        self.0.store(FORMS.len(), Ordering::SeqCst);
    }
}

fn between(start: &str, end: &str) -> &'static str {
    let (_, rest) = GUIDE.split_once(start).expect("the guide has this statement");
    rest.split(end).next().expect("its text")
}

/// Returns the constant with this name in the guide's program.
fn statement(name: &str) -> &'static str {
    between(&format!("{name} = \"\"\""), "\"\"\"")
}

struct Bank {
    database: Database,
    runtime: Runtime,
    /// Returns what the database gets for a fencing token.
    fence: fn(u64) -> u64,
}

impl Bank {
    fn connect(&self) -> tokio_postgres::Client {
        let url = self.database.postgres_url();
        let (client, connection) = self
            .runtime
            .block_on(tokio_postgres::connect(&url, NoTls))
            .expect("connected");
        self.runtime.spawn(connection);
        client
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stall {
    AfterReading,
    /// The first row is locked.
    InTransaction,
}

struct Account {
    id: String,
    token: u64,
    balance: i64,
}

impl Account {
    fn fill_in(&self, statement: &str) -> String {
        statement
            .replace("%(id)s", &format!("'{}'", self.id))
            .replace("%(token)s", &self.token.to_string())
            .replace("%(balance)s", &self.balance.to_string())
    }
}

/// A program that makes one transfer after the other.
struct Teller<'a> {
    agent: Agent,
    connection: tokio_postgres::Client,
    bank: &'a Bank,
    transfers: usize,
}

impl Teller<'_> {
    /// Returns true if the transfer has stalled as planned, or without such a plan, if it was committed.
    fn transfer(&mut self, stall: Option<Stall>) -> bool {
        let mut ids = ACCOUNTS;
        fastrand::shuffle(&mut ids);
        let [source, target, ..] = ids;
        self.transfers += 1;
        let name = format!("transfer{}", self.transfers);
        self.agent.send(&format!("many {name} {source},{target} ttl=2000"));
        let event = result_of(&mut self.agent, &name);
        let Some(granted) = event.strip_prefix("began ") else {
            assert!(event.starts_with("not_begun"), "{event}");
            return false;
        };

        let accounts = grants(granted).into_iter().map(|(id, grant)| Account {
            id,
            token: (self.bank.fence)(grant.token),
            balance: 0,
        });
        let mut pending_stall = stall;
        let is_committed = self.work(accounts.collect(), &mut pending_stall).is_some();
        if !is_committed {
            self.connection = self.bank.connect();
        }

        self.agent
            .send(&format!("{} {name}", if is_committed { "return" } else { "fail" }));
        let result = result_of(&mut self.agent, &name);
        let has_stalled = pending_stall != stall;
        assert!(result.starts_with("interrupted") || !has_stalled, "{result}");
        has_stalled || (stall.is_none() && is_committed)
    }

    /// Returns `None` if the database refuses a token, or ends the transaction.
    fn work(&self, mut accounts: Vec<Account>, stall: &mut Option<Stall>) -> Option<()> {
        for account in &mut accounts {
            account.balance = self.execute(&account.fill_in(statement("READ")))?.pop()?;
        }
        if stall.take_if(|stall| *stall == Stall::AfterReading).is_some() {
            self.stall_until_changed(&accounts);
        }

        let amount = fastrand::i64(1..1_000_000_000);
        self.execute("BEGIN")?;
        self.execute(statement("LIMIT"))?;
        for (mut account, change) in accounts.into_iter().zip([-amount, amount]) {
            account.balance += change;
            self.execute(&account.fill_in(statement("WRITE")))?.pop()?;
            if stall.take_if(|stall| *stall == Stall::InTransaction).is_some() {
                self.stall_until_changed(&[account]);
            }
        }
        self.execute("COMMIT").map(drop)
    }

    /// Returns the balances in the result, or `None` after an error.
    fn execute(&self, statement: &str) -> Option<Vec<i64>> {
        let mut balances = Vec::new();
        for message in self
            .bank
            .runtime
            .block_on(self.connection.simple_query(statement))
            .ok()?
        {
            if let SimpleQueryMessage::Row(row) = message {
                balances.push(row.get("balance").expect("a value").parse().expect("a number"));
            }
        }
        Some(balances)
    }

    /// Stalls until later holders have changed the total of these accounts.
    fn stall_until_changed(&self, accounts: &[Account]) {
        let ids = Vec::from_iter(accounts.iter().map(|account| account.fill_in("%(id)s"))).join(",");
        let query = format!("SELECT sum(balance)::bigint FROM accounts WHERE id IN ({ids})");
        let observer = self.bank.connect();
        let total = || -> i64 {
            self.bank
                .runtime
                .block_on(observer.query_one(&query, &[]))
                .expect("a row")
                .get(0)
        };

        let before = total();
        self.agent.signal(Signal::STOP);
        wait_until("a successor has made a transfer", || total() != before);
        self.agent.signal(Signal::CONT);
    }
}
