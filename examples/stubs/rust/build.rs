//! Generates the stubs. It needs protoc.

fn main() -> std::io::Result<()> {
    let builder = tonic_prost_build::configure().build_server(false);
    builder.compile_protos(&["../../../proto/ticketlock/v1/service.proto"], &["../../../proto"])
}
