//! Fails if the generated code does not match the .proto files. Updates it instead if `UPDATE_GENERATED` is set.

#[path = "../../proto/generate.rs"]
mod generate;

use std::env;
use std::error::Error;
use std::path::Path;

fn main() -> Result<(), Box<dyn Error>> {
    let root = env::current_dir()?.join("../..");
    generate::run(&root.join("proto"))?;
    generate_refcount_service(&root.join("crates/content"))
}

fn generate_refcount_service(folder: &Path) -> Result<(), Box<dyn Error>> {
    for input in ["proto", "generated"] {
        println!("cargo:rerun-if-changed={}", folder.join(input).display());
    }

    env::set_current_dir(folder)?;
    tonic_prost_build::configure()
        .build_transport(false)
        .codec_path("ticketlock_proto::codec::Codec")
        .compile_fds(protox::compile(["ticketlock/refcount/v1/refcount.proto"], ["proto"])?)?;
    generate::check_or_update("ticketlock.refcount.v1.rs")
}
