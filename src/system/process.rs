//! Identifies the scope in which process ids are unique, so that a client can recognize the server's process on its own
//! machine.

/// Returns the boot id of this machine and the pid namespace of this process. Two processes with the same result see
/// the same process ids. `None` if the system does not provide them.
#[cfg(all(target_os = "linux", not(feature = "portable")))]
#[must_use]
pub fn pid_space() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::read_link("/proc/self/ns/pid").ok()?;
    Some(format!("{} {}", boot.trim(), namespace.display()))
}

/// Returns the name of this machine and the time of its boot. Two processes with the same result see the same process
/// ids. `None` if the machine has no name.
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
#[must_use]
pub fn pid_space() -> Option<String> {
    let name = sysinfo::System::host_name().ok()?;
    Some(format!("{name} {}", sysinfo::System::boot_time().ok()?))
}
