//! Goal: wrong arguments are explained, and change nothing. `tests/released/` converts data that version 0.1 has written.

use std::process::Command;

#[test]
fn wrong_arguments_are_explained() {
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(folder.path().join("notes"), "text").expect("written");
    for (arguments, expected) in [
        (&["missing"][..], "cannot read missing"),
        (&["file:."], "does not contain a version 0.1 store"),
        (&[".", "new"], "converted in place"),
        (&["notes"], "ticketlock-migrate notes NEW-BACKUP"),
        (&["notes", "new"], "not written by version 0.1"),
    ] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ticketlock-migrate"));
        let output = command.current_dir(&folder).args(arguments).output().expect("it runs");
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && message.contains(expected),
            "{arguments:?}: {message}"
        );
        assert_eq!(folder.path().read_dir().expect("read").count(), 1, "{arguments:?}");
    }
}
