//! Compiles the public protocol, without `protoc`.

use protox::prost::Message as _;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // Links to the workspace's `proto/`; a package holds copies.
    let names = ["cache.proto", "admin.proto"];
    for name in names {
        println!("cargo:rerun-if-changed=proto/{name}");
    }
    let files = protox::compile(names, ["proto"])?;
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
