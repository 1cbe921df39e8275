//! The part of a build script that compares `generated/` with the .proto files, or updates it if `UPDATE_GENERATED` is
//! set.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::{env, fs};

use protox::prost::Message as _;

/// `folder` is that of the package `ticketlock-proto`.
pub fn run(folder: &Path) -> Result<(), Box<dyn Error>> {
    for input in ["ticketlock", "generated"] {
        println!("cargo:rerun-if-changed={}", folder.join(input).display());
    }
    println!("cargo:rerun-if-env-changed=UPDATE_GENERATED");

    env::set_current_dir(folder)?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let files = [
        "ticketlock/v1/service.proto",
        "ticketlock/v1/admin.proto",
        "ticketlock/v1/operator.proto",
    ];
    // The descriptors include the imported files, because reflection must resolve google.protobuf.Duration.
    let descriptors = protox::compile(files, ["."])?;
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure()
        .build_transport(false)
        .codec_path("crate::codec::Codec")
        // Few events have these fields, and they would make all of them larger.
        .boxed("wait_details")
        .boxed("Queued.holder")
        .boxed("Refused.freeze")
        .boxed("LockInfo.freeze")
        .boxed("Refused.winner")
        .boxed("LockInfo.jobs")
        .boxed("LockRequest.enclosing")
        .boxed("RenewResult.revoke_requested")
        .compile_fds(descriptors)?;

    check_or_update("descriptors.bin")?;
    check_or_update("ticketlock.v1.rs")
}

/// Compares a file in `OUT_DIR` with its copy in `generated/` below the working directory, or updates that copy.
pub fn check_or_update(name: &str) -> Result<(), Box<dyn Error>> {
    let new = fs::read(Path::new(&env::var("OUT_DIR")?).join(name))?;
    let committed = env::current_dir()?.join("generated").join(name);
    if env::var_os("UPDATE_GENERATED").is_some() {
        fs::write(committed, new)?;
    } else if fs::read(&committed).ok() != Some(new) {
        return Err(format!("{} is out of date: run `make generate`", committed.display()).into());
    }
    Ok(())
}
