//! Fails if `proto/generated` does not match the .proto files.

#[path = "../../proto/generate.rs"]
mod generate;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    generate::run("../../proto".as_ref())
}
