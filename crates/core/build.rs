//! Compiles the messages of the controller's log, without `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    // A link to the workspace's `proto/`; a package holds a copy.
    println!("cargo:rerun-if-changed=proto/cluster.proto");
    let files = protox::compile(["cluster.proto"], ["proto"])?;
    prost_build::Config::new().bytes(["."]).compile_fds(files)?;
    Ok(())
}
