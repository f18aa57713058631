//! Compiles the part of etcd's protocol that load is put on with, without `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = protox::compile(["etcd.proto", "etcd_lock.proto"], ["proto"])?;
    tonic_prost_build::configure()
        .build_server(false)
        .bytes(".")
        .codec_path("raftcache_client::shared::codec::ExactCodec")
        .compile_fds(files)?;
    Ok(())
}
