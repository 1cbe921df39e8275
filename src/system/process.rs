//! Identifies the scope in which process ids are unique, so that a client can recognize the server's process on its own
//! machine.

use std::fs;

/// Returns the boot id of this machine and the pid namespace of this process. Two processes with the same result see
/// the same process ids. `None` if the system does not provide them; only Linux does.
#[must_use]
pub fn pid_space() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = fs::read_link("/proc/self/ns/pid").ok()?;
    Some(format!("{} {}", boot.trim(), namespace.display()))
}
