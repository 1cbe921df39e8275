//! Goal: the first program in the documentation of each client works as it is, with a server at the usual address, and
//! releases its lock after SIGTERM. Python and TypeScript leave SIGTERM to their second program, which their own tests run.
//! In Java, that is also the second program.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use tempfile::TempDir;
use test_support::built::binary;
use test_support::programs::isolated;

use test_support::agent_programs::{clients, java, node, prepared, python};

/// Starts a server in a network of its own, in which the usual port is free. Runs a command there to its end, after which the
/// lock must be free.
const RUN_WITH_SERVER: &str = r#"
    ip link set lo up; "$0" serve --store memory: --log error >/dev/null & trap "kill $!" EXIT
    "$@"
    "$0" lock jobs/daily -n -- true"#;
/// Runs the command again, until SIGTERM.
const RUN_UNTIL_SIGTERM: &str = r#"
    sh -c 'echo $$; exec "$@"' sh "$@" | { read pid; read token; kill $pid || true; cat; }
    "$0" lock jobs/daily -n -- true"#;

fn check(program: &Command) {
    check_with(&format!("{RUN_WITH_SERVER}{RUN_UNTIL_SIGTERM}"), program);
}

/// Runs the program, which must take a lock and print its token.
fn check_with(script: &str, program: &Command) {
    let mut command = isolated("unshare");
    command.args(["--user", "--map-root-user", "--net", "sh", "-ec", script, &binary()]);
    command.arg(program.get_program()).args(program.get_args());
    command.envs(program.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let output = command.stderr(Stdio::inherit()).output().expect("it runs");
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8_lossy(&output.stdout);
    let token = text.strip_prefix("token ").map(str::trim_end);
    assert!(token.is_some_and(|it| it.parse::<u64>().is_ok()), "{output:?}");
}

/// Writes the first program in the documentation of a client to a file.
fn first_program(client: &str, language: &str, file: &str) -> (TempDir, PathBuf) {
    nth_program(1, client, language, file)
}

fn nth_program(number: usize, client: &str, language: &str, file: &str) -> (TempDir, PathBuf) {
    let text = fs::read_to_string(clients().join(client).join("README.md")).expect("the documentation exists");
    let start = format!("```{language}\n");
    let program = text.split(&start).nth(number).expect("a program");
    let (program, _) = program.split_once("```").expect("its end");
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join(file);
    fs::write(&path, program).expect("written");
    (folder, path)
}

#[test]
fn the_first_program_in_python_works() {
    let (_folder, program) = first_program("python", "python", "example.py");
    check_with(RUN_WITH_SERVER, &python(&program));
}

#[test]
fn the_first_program_in_typescript_works() {
    let (folder, program) = first_program("typescript", "ts", "example.ts");
    let (client, modules) = (clients().join("typescript"), folder.path().join("node_modules"));
    fs::create_dir(&modules).expect("a folder");
    symlink(&client, modules.join("ticketlock")).expect("a link");
    symlink(client.join("node_modules/@types"), modules.join("@types")).expect("a link");
    fs::write(folder.path().join("package.json"), r#"{"type": "module"}"#).expect("written");
    let mut compile = node(&client.join("node_modules/typescript/bin/tsc"));
    compile.args([
        "--target",
        "es2022",
        "--lib",
        "es2022,esnext.disposable",
        "--module",
        "nodenext",
    ]);
    let compiled = compile.arg(&program).output().expect("it runs");
    assert!(compiled.status.success(), "{compiled:?}");
    check_with(RUN_WITH_SERVER, &node(&program.with_extension("js")));
}

#[test]
fn the_first_program_in_java_works() {
    let (_folder, program) = first_program("java", "java", "Example.java");
    check_with(RUN_WITH_SERVER, &java(&program));
}

#[test]
fn the_second_program_in_java_releases_its_lock_after_sigterm() {
    let (_folder, program) = nth_program(2, "java", "java", "Example.java");
    check(&java(&program));
}

/// `build.sh` compiles the program in the documentation.
#[test]
fn the_first_program_in_go_works() {
    check_with(RUN_WITH_SERVER, &isolated(prepared("clients/go/example")));
}

#[test]
fn the_second_program_in_go_releases_its_lock_after_sigterm() {
    check(&isolated(prepared("clients/go/example-sigterm")));
}
