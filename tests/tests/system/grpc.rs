//! The gRPC API from Python, with only `grpcio` and the `.proto` files.

use std::path::Path;
use std::process::{Command, Output};

use weft_tests::Cluster;
use weft_tests::tools::grpcio;

/// Checks health without a client certificate, then reflection and each server name with one.
const STANDARD_SERVICES: &str = r#"
import pathlib, re, sys, grpc, weft_grpc
from grpc_health.v1 import health_pb2 as pb, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase as Reflection
address, credential, other_ca = sys.argv[1], pathlib.Path(sys.argv[2]), pathlib.Path(sys.argv[3])
def channel(tls, name):
    return grpc.secure_channel(address, tls, [("grpc.ssl_target_name_override", name)] if name else [])
def ca(file):
    return grpc.ssl_channel_credentials(re.findall(rb"-----BEGIN .*?-----END [A-Z ]+-----\n", file.read_bytes(), re.S)[2])
def check(tls, name, service=""):
    try:
        return health_pb2_grpc.HealthStub(channel(tls, name)).Check(pb.HealthCheckRequest(service=service), 60).status
    except grpc.RpcError as error:
        return error.code()
for name in [None, "weft.internal", "node-1.weft.internal"]:
    assert check(ca(credential), name, "weft.v1.Meta") == pb.HealthCheckResponse.SERVING, name
assert check(ca(credential), None, "nonsense") == grpc.StatusCode.NOT_FOUND
assert check(ca(credential), "node-2.weft.internal") == grpc.StatusCode.UNAVAILABLE
assert check(ca(other_ca), None) == grpc.StatusCode.UNAVAILABLE
user = channel(weft_grpc.tls(credential), None)
assert next(health_pb2_grpc.HealthStub(user).Watch(pb.HealthCheckRequest(), 60)).status == pb.HealthCheckResponse.SERVING
assert {"weft.v1.Cluster", "weft.v1.Meta", "grpc.health.v1.Health"} <= set(Reflection(user).get_services())
assert Reflection(user).FindFileContainingSymbol("weft.v1.PutRequest").name == "weft.proto"
try:
    Reflection(channel(ca(credential), None)).get_services()
    sys.exit("reflection without a credential")
except grpc.RpcError as error:
    assert error.code() == grpc.StatusCode.UNAUTHENTICATED, error
"#;

const READ_RELEASE: &str = r#"
import io, pathlib, sys, meta_pb2, weft_grpc
session = weft_grpc.Session(sys.argv[1], pathlib.Path(sys.argv[2]), "root")
for name in b"rows", b"1":
    weft_grpc.ROOT_INODE = session.query(lookup=meta_pb2.Lookup(parent=weft_grpc.ROOT_INODE, name=name)).found.inode.ino
session.read(b"local", io.BytesIO())
session.close()
"#;

fn text(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

#[test]
#[ignore = "system tier: needs Python"]
fn python_writes_and_reads_a_file_over_tls() {
    let cluster = Cluster::start_secure(3);
    let dir = cluster.directory();
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let schema = repository.join("proto/wire/schema");
    let examples = repository.join("client/examples/grpc");
    let path = std::env::join_paths([&grpcio(), dir, &examples]).expect("a search path");
    let try_python = |args: &[&str]| -> Output {
        let mut python = Command::new("python3");
        python.arg("-B").args(args).current_dir(dir).env("PYTHONPATH", &path).env("no_grpc_proxy", "127.0.0.1");
        python.output().expect("run python3")
    };
    let python = |args: &[&str]| {
        let output = try_python(args);
        assert!(output.status.success(), "{args:?}: {}\n{}", String::from_utf8_lossy(&output.stderr), cluster.logs());
    };
    let protoc = ["-m", "grpc_tools.protoc", "-I", text(&schema), "--python_out=.", "--grpc_python_out=."];
    python(&[&protoc[..], &["weft.proto", "meta.proto", "cluster.proto"]].concat());
    let credential = dir.join("script.credential");
    cluster.weft(&["user", "add", "script", "--uids", "0", "--key-type", "p256", "--out", text(&credential)]);
    let connect = cluster.connect();
    let nodes: Vec<&str> = connect.split(',').collect();
    let script = |node: usize, args: [&'static str; 3]| {
        [&["-m", "weft_grpc", "--connect", nodes[node], "--credential", text(&credential)], &args[..]].concat()
    };
    let content: Vec<u8> = (0..10u32 << 18).flat_map(|n| n.wrapping_mul(0x9e37_79b9).to_le_bytes()).collect();
    assert_eq!(content.len(), 10 << 20);
    std::fs::write(dir.join("local"), &content).expect("write the file");

    python(&script(1, ["put", "local", "from-python"]));
    python(&script(2, ["get", "from-python", "back"]));
    assert!(std::fs::read(dir.join("back")).expect("the copy") == content);
    // Weft's own client verifies the script's checksums, and accepts a P-256 credential.
    assert!(cluster.try_weft_as(Some(&credential), &["cat", "/from-python"]).stdout == content);
    cluster.weft(&["put", text(&dir.join("local")), "/from-cli"]);
    python(&script(0, ["get", "from-cli", "back-too"]));
    assert!(std::fs::read(dir.join("back-too")).expect("the copy") == content);

    // The script reports no reads, so the leader records those of a release by itself.
    cluster.weft(&["dataset", "publish", text(&dir.join("local")), "/rows"]);
    python(&["-c", READ_RELEASE, nodes[0], text(&credential)]);
    weft_tests::wait_for("the record", || {
        cluster.weft(&["audit", "--path", "/rows", "--user", "script"]).contains("/rows/1/local")
    });

    let other = cluster.start_beside();
    python(&["-c", STANDARD_SERVICES, nodes[0], text(&credential), text(other.credential().expect("a credential"))]);

    // Stock clients must still verify the nodes after the CA has changed.
    cluster.weft(&["cluster", "rotate", "--ca"]);
    let renew = ["user", "renew", "script", "--key-type", "p256", "--replace", "--out", text(&credential)];
    cluster.weft(&renew);
    weft_tests::wait_for("the old CA to be dropped", || {
        cluster.weft(&["user", "renew", "admin", "--replace", "--out", text(cluster.credential().expect("TLS"))]);
        cluster.try_weft(&["cluster", "rotate", "--drop"]).status.success()
    });
    cluster.weft(&renew);
    python(&script(0, ["get", "from-cli", "rotated"]));
}
