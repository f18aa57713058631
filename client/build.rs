//! Compiles the public protocol, without `protoc`.

use protox::prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // A link to the workspace's `proto/`; a package holds a copy.
    println!("cargo:rerun-if-changed=proto/cache.proto");
    let files = protox::compile(["cache.proto"], ["proto"])?;
    if cfg!(feature = "server") {
        // Imports included: it serves gRPC reflection.
        let out = std::env::var("OUT_DIR")?;
        std::fs::write(format!("{out}/cache_descriptor.bin"), files.encode_to_vec())?;
    }
    tonic_prost_build::configure()
        .build_server(cfg!(feature = "server"))
        .bytes(".")
        .codec_path("crate::shared::codec::ExactCodec")
        .compile_fds(files)?;
    Ok(())
}
