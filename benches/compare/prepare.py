"""Builds and installs what a comparison needs. This is the only part that uses the network."""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

TOP = Path(__file__).resolve().parents[2]
# Debian's packages, by a program that they install.
COMMON = {"ip": ["iproute2"], "fusermount3": ["fuse3"], "fio": ["fio"]}
PEERS = {
    "glusterfs": {"glusterd": ["glusterfs-server", "glusterfs-client"]},
    "moosefs": {"mfsmaster": ["moosefs-master", "moosefs-chunkserver", "moosefs-client", "moosefs-cli"]},
}
REAL_WORK = ["duckdb==2.0.1", "numpy==2.4.6", "safetensors==0.8.0"]
KAFKA_CLIENT = ["confluent-kafka==2.16.2"]
# 8,176 files in 799 directories, 98 MB.
TREE_PACKAGE = "golang-1.19-src"


def run(*command: str | Path, cwd: Path = TOP) -> None:
    print(f"preparing: {' '.join(map(str, command))}", file=sys.stderr)
    subprocess.run(
        command, cwd=cwd, check=True, stdout=sys.stderr, env=os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    )


def weft(given: Path | None) -> Path:
    if given is None:
        run("cargo", "build", "--release", "--locked", "--package", "weft", "--target-dir", TOP / "target")
        return TOP / "target/release/weft"

    found = shutil.which(given) or shutil.which(given.resolve())
    if found is None:
        raise ValueError(f"--weft {given} is not an executable file")
    return Path(found).resolve()


@contextlib.contextmanager
def without_services() -> Iterator[None]:
    """Keeps packages from starting their services."""
    policy = Path("/usr/sbin/policy-rc.d")
    if policy.exists():
        yield
        return

    policy.write_text("#!/bin/sh\nexit 101\n")
    policy.chmod(0o755)
    try:
        yield
    finally:
        policy.unlink()


def debian(programs: dict[str, list[str]]) -> None:
    missing = [package for program, packages in programs.items() if not shutil.which(program) for package in packages]
    if missing:
        run("apt-get", "update", "-qq")
        with without_services():
            run("apt-get", "install", "-y", "-qq", "--no-install-recommends", *missing)


def python(packages: list[str], directory: Path) -> None:
    target = directory / "python"
    missing = [
        name for name in packages if not (target / f"{name.replace('-', '_').replace('==', '-')}.dist-info").exists()
    ]
    if missing:
        options = ["--quiet", "--disable-pip-version-check", "--root-user-action=ignore", "--only-binary=:all:"]
        run(sys.executable, "-m", "pip", "install", *options, "--no-deps", "--upgrade", "--target", target, *missing)


def tree(directory: Path) -> None:
    if (directory / "tree.tar").exists():
        return

    with tempfile.TemporaryDirectory(dir=directory) as name:
        work = Path(name)
        run("apt-get", "update", "-qq")
        run("apt-get", "download", "-qq", "-o", "APT::Sandbox::User=root", TREE_PACKAGE, cwd=work)
        run("dpkg-deb", "--extract", next(work.glob("*.deb")), work)
        run("tar", "--directory", next(work.glob("usr/share/go-*")), "--sort=name", "-cf", work / "tree.tar", "src")
        (work / "tree.tar").rename(directory / "tree.tar")


def metabench(directory: Path) -> None:
    source = TOP / "benches/examples/metabench.rs"
    binary = directory / "metabench"
    if not binary.exists() or binary.stat().st_mtime < source.stat().st_mtime:
        run("rustc", "-O", "--edition=2024", "-o", binary, source)


def minio(directory: Path) -> None:
    if (directory / "minio/bin/minio").exists():
        return
    if not shutil.which("micromamba"):
        raise ValueError(f"install micromamba, which fetches MinIO, or put MinIO at {directory / 'minio/bin/minio'}")

    channel = ["--override-channels", "--channel", "conda-forge"]
    run("micromamba", "create", "--yes", "--quiet", *channel, "--prefix", directory / "minio", "minio-server")


def everything(comparison: str, systems: list[str], parts: list[str], directory: Path) -> None:
    debian(COMMON | {program: packages for name in systems for program, packages in PEERS.get(name, {}).items()})

    if comparison != "s3":
        metabench(directory)
    if comparison == "kafka":
        python(KAFKA_CLIENT, directory)
    if "minio" in systems:
        minio(directory)
    if "tree" in parts:
        tree(directory)
    if "real" in parts:
        python(REAL_WORK, directory)
