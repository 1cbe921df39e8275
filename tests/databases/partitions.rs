//! Goal: a restore, a lost assignment and a move from or to a partition without a server never give a key a second owner, and never leave
//! it without one.

#![expect(clippy::expect_used, clippy::indexing_slicing, reason = "tests")]

use std::process::Output;

use rustix::process::{Pid, Signal, kill_process};
use test_support::cli_server::{ServerProcess, exit_code};
use test_support::databases::{Database, DatabaseKind};
use test_support::programs::{serve_command, ticketlock_command};
use test_support::wait::wait_until;
use ticketlock_client::{Client, SameOwner};

/// One lock service in a database, which has its own `prefix=`.
struct Installation<'a> {
    database: &'a Database,
    url: String,
}

fn check(output: &Output, status: i32) -> String {
    assert_eq!(exit_code(output), status, "{output:?}");
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr[..]].concat()).into_owned()
}

fn ask(server: &ServerProcess, line: &str, status: i32) -> String {
    check(&server.run(&Vec::from_iter(line.split(' '))), status)
}

/// Requests a lock with this key and these options. Returns false if its job is done already.
fn runs(server: &ServerProcess, request: &str) -> bool {
    let line = format!("lock {request} --wait 60s echo ran");
    let output = server.run(&Vec::from_iter(line.split(' ')));
    check(&output, 0);
    output.stdout == b"ran\n"
}

impl<'a> Installation<'a> {
    fn new(database: &'a Database, kind: DatabaseKind, prefix: &str) -> Self {
        let url = match kind {
            DatabaseKind::Postgres => format!("{}?prefix={prefix}_", database.postgres_url()),
            _ => format!("etcd://127.0.0.1:{}?prefix={prefix}/", database.port),
        };
        Self { database, url }
    }

    fn store(&self, partition: &str) -> String {
        format!("{}&partition={partition}", self.url)
    }

    fn serve(&self, partition: &str) -> ServerProcess {
        let server = ServerProcess::start_with(&self.store(partition), "127.0.0.1:0");
        wait_until("the server is active", || server.run(&["health"]).status.success());
        server
    }

    fn run(&self, line: &str, status: i32) -> String {
        let mut command = ticketlock_command();
        command.args(line.split(' ')).env("TICKETLOCK_STORE", &self.url);
        check(&command.output().expect("the process runs"), status)
    }

    fn file(&self, name: &str) -> String {
        self.database.data.with_file_name(name).display().to_string()
    }

    fn restore(&self, file: &str, partition: &str, status: i32) -> String {
        self.run(
            &format!("restore {} {}", self.file(file), self.store(partition)),
            status,
        )
    }
}

/// The backup of `default` is older than the move, so its assignment must not count.
fn check_restore(kind: DatabaseKind) {
    let database = Database::start(kind, None);
    let [old, new, reversed, used] =
        ["old", "new", "reversed", "used"].map(|it| Installation::new(&database, kind, it));
    let [default, orders] = ["default", "eu-orders"].map(|it| old.serve(it));
    ask(&default, &format!("backup {}", old.file("default")), 0);
    old.run("move orders/ eu-orders", 0);
    ask(&orders, "hold orders/ledger --for 1h --reason audit", 0);
    ask(&orders, &format!("backup {}", old.file("eu-orders")), 0);
    drop((default, orders));

    assert!(
        new.restore("eu-orders", "default", 1)
            .contains("set partition=eu-orders")
    );
    for (installation, order) in [(&new, ["default", "eu-orders"]), (&reversed, ["eu-orders", "default"])] {
        for name in order {
            installation.restore(name, name, 0);
        }
        let (default, orders) = (installation.serve("default"), installation.serve("eu-orders"));
        ask(&default, "end-pause --yes --reason=restored", 0);
        ask(&orders, "end-pause --yes --reason=restored", 0);
        wait_until("the address of the other partition is known", || {
            default.run(&["show", "orders/ledger"]).status.success()
        });
        assert!(ask(&default, "lock orders/ledger --no-wait true", 75).contains("by hand"));
        ask(&default, "lock orders/other --no-wait true", 0);
    }
    drop(used.serve("default"));
    assert!(
        used.restore("eu-orders", "eu-orders", 1)
            .contains("to another one in the database")
    );
}

#[test]
fn partitions_are_restored_in_postgres() {
    check_restore(DatabaseKind::Postgres);
}

#[test]
fn partitions_are_restored_in_etcd() {
    check_restore(DatabaseKind::Etcd);
}

/// The prefix moves on before its second owner has a server that could copy the runs.
#[test]
fn runs_follow_their_keys() {
    for kind in [DatabaseKind::Postgres, DatabaseKind::Etcd] {
        let database = Database::start(kind, None);
        let it = Installation::new(&database, kind, "it");
        let [default, second, third] = ["default", "second", "third"].map(|name| it.serve(name));
        ask(&default, "lock jobs/report --once monday true", 0);
        drop(second);
        it.run("move jobs/ second", 0);
        it.run("move jobs/ third", 0);
        ask(&third, "lock jobs/report --once monday --wait 60s false", 0);
        ask(&third, "lock jobs/report --once tuesday true", 0);
        it.run("move jobs/ default", 0);
        ask(&default, "lock jobs/report --once tuesday --wait 60s false", 0);
        assert_eq!(
            ask(&default, "history jobs/report --runs", 0).matches("once=").count(),
            2
        );
    }
}

/// They also pass a partition without a server, and an earlier owner does not bring back what was removed since.
#[test]
fn freezes_and_pools_follow_their_keys() {
    for kind in [DatabaseKind::Postgres, DatabaseKind::Etcd] {
        let database = Database::start(kind, None);
        let it = Installation::new(&database, kind, "it");
        let [default, second, third] = ["default", "second", "third"].map(|name| it.serve(name));
        ask(&default, "pool set ci/staging --members a,b", 0);
        ask(&default, "pool take-out ci/staging a --reason broken", 0);
        ask(&default, "freeze ci --for 1h --reason release", 0);
        drop(second);
        it.run("move ci/ second", 0);
        drop(default);
        it.run("move ci/ third", 0);
        wait_until("the copy is complete", || {
            third.run(&["pool", "show", "ci/staging"]).status.success()
        });
        assert!(ask(&third, "lock ci/new --no-wait true", 75).contains("release"));
        ask(&third, "thaw ci/", 0);
        assert_eq!(
            ask(&third, "lock ci/staging --permits 1 printenv TICKETLOCK_MEMBER", 0),
            "b\n"
        );
        ask(&third, "pool remove ci/staging", 0);
        let default = it.serve("default");
        ask(&default, "thaw ci", 0);
        it.run("move ci/ default", 0);
        ask(&default, "lock ci/staging --wait 60s true", 0);
        ask(&default, "pool show ci/staging", 75);
    }
}

/// A correction survives a take-over. The first partition keeps the uncorrected runs, which must not count when the keys return.
#[test]
fn corrections_follow_their_keys() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let it = Installation::new(&database, DatabaseKind::Postgres, "it");
    let (default, second) = (it.serve("default"), it.serve("second"));
    for id in ["monday", "tuesday", "friday"] {
        assert!(runs(&default, &format!("jobs/report --once {id}")));
    }
    assert!(runs(&default, "jobs/web --newest --sequence 4200"));
    ask(&default, "forget jobs/report --once monday --reason empty", 0);
    it.run("move jobs/ second", 0);
    assert!(!runs(&second, "jobs/report --once tuesday"));
    assert!(runs(&second, "jobs/report --once monday"));
    ask(&second, "forget jobs/report --once tuesday --reason empty", 0);
    ask(&second, "forget jobs/web --lower-to 42 --reason typo", 0);

    let standby = ServerProcess::start_with(&it.store("second"), "127.0.0.1:0");
    drop(second);
    wait_until("the standby has taken over", || {
        standby.run(&["show", "jobs/web"]).status.success()
    });
    assert!(ask(&standby, "history jobs/web", 0).contains("typo"));
    it.run("move jobs/ default", 0);
    assert!(!runs(&default, "jobs/report --once monday"));
    assert!(runs(&default, "jobs/report --once tuesday"));
    assert!(!runs(&default, "jobs/report --once friday"));
    assert!(ask(&default, "lock jobs/web --newest --sequence 41 true", 75).contains("sequence number 42"));
    assert!(runs(&default, "jobs/web --newest --sequence 43"));
}

/// The backup of `jobs` is older than the move, and that of `default` is newer, so neither has the pool.
#[test]
fn a_restore_across_a_move_keeps_successes_and_warns() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let [old, new, reversed] =
        ["old", "new", "reversed"].map(|it| Installation::new(&database, DatabaseKind::Postgres, it));
    let [default, jobs] = ["default", "jobs"].map(|it| old.serve(it));
    ask(&default, "pool set jobs/pool --members a,b", 0);
    assert!(runs(&default, "jobs/report --once monday"));
    ask(&jobs, &format!("backup {}", old.file("jobs")), 0);
    old.run("move jobs/ jobs", 0);
    assert!(!runs(&jobs, "jobs/report --once monday"));
    ask(&default, &format!("backup {}", old.file("default")), 0);
    drop((default, jobs));

    for (installation, order) in [(&new, ["default", "jobs"]), (&reversed, ["jobs", "default"])] {
        let said = order.map(|name| installation.restore(name, name, 0)).concat();
        assert!(
            said.contains("predates the move") && said.contains("freezes and pools"),
            "{said}"
        );
        let (_default, jobs) = (installation.serve("default"), installation.serve("jobs"));
        assert!(!runs(&jobs, "jobs/report --once monday"));
        assert!(runs(&jobs, "jobs/report --once tuesday"));
    }
}

/// `default` has no server during the move, so it still has copies of the freeze and the pool. They are no reason to refuse.
#[test]
fn a_recreated_assignment_loses_nothing() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let it = Installation::new(&database, DatabaseKind::Postgres, "it");
    let [default, second] = ["default", "second"].map(|name| it.serve(name));
    it.run("move jobs/ second", 0);
    assert!(runs(&second, "jobs/report --once monday"));
    ask(&default, "pool set ci/staging --members a,b", 0);
    ask(&default, "freeze ci/db --for 1h --reason release", 0);
    drop(default);
    it.run("move ci/ second", 0);
    wait_until("the copy is complete", || {
        second.run(&["pool", "show", "ci/staging"]).status.success()
    });
    ask(&second, "freeze ci/web --for 1h --reason release", 0);
    ask(&second, "pool set ci/phones --members a,b", 0);
    drop(second);
    database.psql("drop table it_journal_partitions");

    let refusal = it.run("partitions --recreate ci/phones=second", 1);
    assert!(refusal.contains("freeze \"ci/web\" would be lost"), "{refusal}");
    let refusal = it.run("partitions --recreate ci/web=second", 1);
    assert!(refusal.contains("pool \"ci/phones\" would be lost"), "{refusal}");
    it.run("partitions --recreate ci/=second", 0);
    let [default, second] = ["default", "second"].map(|name| it.serve(name));
    assert!(!runs(&default, "jobs/report --once monday"));
    assert!(ask(&second, "lock ci/web --no-wait true", 75).contains("release"));
    ask(&second, "pool show ci/staging", 0);
}

#[test]
fn a_thaw_ends_the_parts_that_have_moved() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let it = Installation::new(&database, DatabaseKind::Postgres, "it");
    let default = it.serve("default");
    let mut serve = serve_command(&["--http=off", "--store", &it.store("shop")]);
    let (shop, mut log) = ServerProcess::spawn_with_log(&mut serve);
    assert!(log.any(|line| line.expect("text").contains("this partition owns no keys")));
    ask(&default, "freeze deploy/ --for 1h --reason release", 0);
    it.run("move deploy/shop/ shop", 0);
    wait_until("the copy is complete", || {
        String::from_utf8_lossy(&shop.run(&["lock", "deploy/shop/web", "--no-wait", "true"]).stderr).contains("release")
    });
    ask(&shop, "thaw deploy/", 0);
    assert!(runs(&shop, "deploy/shop/web"));
}

/// Returns the IDs of a server's freezes, sorted.
fn freeze_ids(server: &ServerProcess) -> Vec<String> {
    let output = wait_until("the server lists its freezes", || {
        Some(server.run(&["freezes", "-o", "json"])).filter(|output| output.status.success())
    });
    let freezes = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<serde_json::Value>();
    let mut ids = Vec::from_iter(freezes.map(|freeze| freeze.expect("JSON")["id"].to_string()));
    ids.sort();
    ids
}

#[test]
fn freezes_of_the_same_keys_survive_a_move_and_a_failover() {
    for kind in [DatabaseKind::Postgres, DatabaseKind::Etcd] {
        let database = Database::start(kind, None);
        let it = Installation::new(&database, kind, "it");
        let [default, eu] = ["default", "eu"].map(|name| it.serve(name));
        ask(&default, "freeze deploy/ --for 3d --reason release --owner ann", 0);
        ask(&default, "freeze deploy/ --for 1h --reason incident --owner bob", 0);
        ask(&default, "freeze deploy/eu/ --for 2h --reason audit --owner eve", 0);
        let ids = freeze_ids(&default);

        it.run("move deploy/eu/ eu", 0);
        assert_eq!(freeze_ids(&eu), ids);
        let standby = ServerProcess::start_with(&it.store("eu"), "127.0.0.1:0");
        drop(eu);
        wait_until("the standby has taken over", || {
            standby.run(&["health"]).status.success()
        });
        assert_eq!(freeze_ids(&standby), ids);

        ask(&standby, "thaw deploy/ --owner ann", 0);
        ask(&standby, "thaw deploy/eu/ --owner eve", 0);
        for (server, key) in [(&default, "deploy/us/web"), (&standby, "deploy/eu/web")] {
            assert!(ask(server, &format!("lock {key} --no-wait true"), 75).contains("incident"));
        }
        ask(&standby, "thaw deploy/ --owner bob", 0);
        assert!(runs(&default, "deploy/us/web") && runs(&standby, "deploy/eu/web"));
    }
}

#[test]
fn freeze_and_thaw_reach_every_partition_or_fail() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let it = Installation::new(&database, DatabaseKind::Postgres, "it");
    let [default, eu, us] = ["default", "eu", "us"].map(|name| it.serve(name));
    it.run("move eu/ eu", 0);
    it.run("move us/ us", 0);
    let counts = |servers: &[&ServerProcess]| Vec::from_iter(servers.iter().map(|server| freeze_ids(server).len()));
    let freeze = "freeze --all --for 1h --reason release";

    ask(&default, freeze, 0);
    assert_eq!(counts(&[&default, &eu, &us]), [1, 1, 1]);
    assert!(ask(&eu, "thaw --all --this-partition", 0).contains("not in these partitions: default, us"));
    assert_eq!(counts(&[&default, &eu, &us]), [1, 0, 1]);
    ask(&default, "thaw eu/ --this-partition", 64);

    // A rejection by the first partition does not keep the thaw from the others.
    ask(&eu, &format!("{freeze} --this-partition --owner bob"), 0);
    assert!(ask(&eu, "thaw --all", 64).contains("partition eu: "));
    assert_eq!(counts(&[&default, &eu, &us]), [0, 1, 0]);
    ask(&default, "thaw --all --owner bob", 0);
    ask(&default, "thaw --all", 75);

    // An ID selects no freeze that was set under another name, so that partition stays frozen.
    ask(&default, &format!("{freeze} --this-partition --owner ann"), 0);
    ask(&eu, &format!("{freeze} --this-partition --owner ops/ann"), 0);
    let by_id = |server| format!("thaw --all --id {}", freeze_ids(server)[0].trim_matches('"'));
    assert!(ask(&default, &by_id(&default), 75).contains("partition eu is still frozen"));
    ask(&default, &by_id(&eu), 0);

    drop(eu);
    for (line, left) in [(freeze, 1), ("thaw --all", 0)] {
        let output = ask(&default, line, 69);
        assert!(
            output.contains("partition eu: ") && !output.contains("partition us"),
            "{output}"
        );
        assert_eq!(counts(&[&default, &us]), [left, left]);
    }
}

#[test]
fn a_lost_assignment_is_only_created_on_request() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let it = Installation::new(&database, DatabaseKind::Postgres, "it");
    let (default, orders) = (it.serve("default"), it.serve("eu-orders"));
    it.run("move orders/ eu-orders", 0);
    let token = ask(&orders, "lock orders/1 --detach --quiet --ttl 10m", 0);
    drop(default);
    database.psql("drop table it_journal_partitions");
    let mut serve = serve_command(&["--http=off", "--store", &it.store("default")]);
    let (default, mut log) = ServerProcess::spawn_with_log(&mut serve);
    assert!(log.any(|line| line.expect("text").contains("--recreate")));
    assert!(!default.run(&["health"]).status.success());
    assert!(
        it.run("partitions --recreate orders/=eu-orders", 1)
            .contains("stop all servers")
    );
    drop(orders);
    assert!(it.run("partitions --recreate", 1).contains("orders/1"));
    it.run("partitions --recreate orders/=eu-orders", 0);
    assert!(it.run("partitions --recreate", 1).contains("already has"));
    ask(
        &it.serve("eu-orders"),
        &format!("renew orders/1 --token {}", token.trim()),
        0,
    );
    ask(&default, "lock other --wait 30s true", 0);
}

/// A server of an earlier version creates a lost assignment again, in which `default` owns all keys.
#[test]
fn a_lock_of_another_partition_is_not_kept() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let [it, other] = ["it", "other"].map(|it| Installation::new(&database, DatabaseKind::Postgres, it));
    let (_default, orders, _other) = (it.serve("default"), it.serve("orders"), other.serve("default"));
    it.run("move orders/ orders", 0);
    let holder = orders
        .command(&["lock", "orders/1", "--ttl", "10m", "sleep", "600"])
        .spawn();
    wait_until("the lock is held", || ask(&orders, "ls", 0).contains("orders/1"));
    database
        .psql("delete from it_journal_partitions; insert into it_journal_partitions table other_journal_partitions");
    assert_eq!(holder.and_then(|mut it| it.wait()).expect("it ends").code(), Some(76));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_names_its_keys_and_can_be_taken_back() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let it = Installation::new(&database, DatabaseKind::Postgres, "it");
    let (default, mail) = (it.serve("default"), it.serve("mail"));
    let client = Client::builder()
        .endpoints([&default.endpoint])
        .connect()
        .await
        .expect("connected");
    let enter = || client.lock("mail/in").same_owner(SameOwner::Reenter).no_wait();
    let outer = enter().await.expect("free");
    assert!(it.run("move mail/ mail --wait 5s", 75).contains("\"mail/in\""));
    wait_until("new locks are refused", || {
        !default.run(&["lock", "mail/new", "--no-wait", "true"]).status.success()
    });
    ask(&default, "lock mail/new --no-wait -E 0 true", 75);
    let inner = enter().await.expect("the holder may re-enter");
    assert_eq!(inner.fencing_token(), outer.fencing_token());
    drop((inner, outer));
    it.run("move mail/ mail", 0);
    it.run("move news/ mail", 0);
    let earlier: u64 = ask(&mail, "lock mail/out --detach --quiet --ttl 10m", 0)
        .trim()
        .parse()
        .expect("a token");

    kill_process(Pid::from_child(&mail.child), Signal::STOP).expect("it runs");
    assert!(it.run("move late/ mail", 0).contains("no active server"));
    assert!(
        it.run("move news/ default", 0)
            .contains("this command completed the move")
    );
    let later = ask(&default, "lock news/1 --detach --quiet --wait 30s", 0);
    assert!(later.trim().parse::<u64>().expect("a token") > earlier);
    assert!(it.run("move mail/ default --wait 5s", 75).contains("\"mail/out\""));
    kill_process(Pid::from_child(&mail.child), Signal::CONT).expect("it runs");
    assert!(!mail.run(&["lock", "news/1", "--no-wait", "true"]).status.success());
}

/// The other partition would grant the forgotten lock.
#[test]
fn no_prefix_moves_during_the_pause_after_a_rollback() {
    let database = Database::start(DatabaseKind::Postgres, None);
    let installation = Installation::new(&database, DatabaseKind::Postgres, "it");
    let [default, _orders] = ["default", "orders"].map(|name| installation.serve(name));
    let kept = database.psql("select max(number) from it_journal");
    ask(&default, "lock orders/1 --detach --ttl 1h", 0);

    database.psql(&format!(
        "lock table it_journal; delete from it_journal where number > {kept}"
    ));
    wait_until("the server pauses", || {
        String::from_utf8_lossy(&default.run(&["health"]).stdout).contains("PAUSED")
    });
    ask(&default, "lock orders/1 --no-wait true", 75);

    installation.run("move orders/ orders --wait 3s", 75);
    drop(default);
    installation.run("move orders/ orders --wait 8s", 75);
}
