//! Compiles the schema with protox: no protoc needed.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=schema");
    let files = protox::compile(["weft.proto", "meta.proto", "fsck.proto"], ["schema"])?;
    tonic_prost_build::configure().bytes(".").boxed(".weft.v1.Attr.extension").compile_fds(files)?;
    Ok(())
}
