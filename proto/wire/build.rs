//! Compiles the schema with protox, so that no `protoc` is needed.

use std::path::PathBuf;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=schema");
    let mut compiler = protox::Compiler::new(["schema"])?;
    compiler.include_source_info(true).include_imports(true);
    compiler.open_files([
        "weft.proto",
        "meta.proto",
        "fsck.proto",
        "cluster.proto",
        "recovery.proto",
        "image.proto",
        "storage.proto",
        "sessions.proto",
    ])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    std::fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    let config = tonic_prost_build::configure().bytes(".").boxed(".weft.v1.Attr.extension");
    config.compile_fds(compiler.file_descriptor_set())?;
    Ok(())
}
