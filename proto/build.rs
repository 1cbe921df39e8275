//! With the feature `generate`, checks that the code in `generated/` matches the .proto files, or updates it if
//! `UPDATE_GENERATED` is set. Without the feature, it does nothing, so that users of the package do not have to build the code
//! generator.

#[cfg(feature = "generate")]
mod generate;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    #[cfg(feature = "generate")]
    generate::run(".".as_ref())?;
    Ok(())
}
