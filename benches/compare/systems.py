"""The file systems, each with three replicas on one disk and otherwise with its defaults."""

import os
import shutil
import subprocess
import time
from abc import ABC, abstractmethod
from pathlib import Path

from figures import Setup
from processes import PRIVATE_ADDRESS, Word, drop_caches, is_listening, peak_mib, run, start, wait_for


class System(ABC):
    """Its constructor starts the servers."""

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self.dir = setup.scratch
        self.mount_point = self.dir / "mnt"
        self.mount_point.mkdir()
        self.client: subprocess.Popen[bytes] | None = None
        self.client_peak_mib = 0.0

    @abstractmethod
    def mount_command(self) -> list[Word]:
        """A client that stays in the foreground."""

    def mount(self) -> Path:
        """Returns the directory to work in."""
        self.client = start(self.dir / "mount.log", *self.mount_command())
        wait_for("the mount", lambda: os.path.ismount(self.mount_point))
        return self.mount_point / "bench"

    def unmount(self) -> None:
        assert self.client
        self.client_peak_mib = max(self.client_peak_mib, peak_mib(self.client.pid))
        wait_for("the unmount", lambda: run("umount", self.mount_point) == "")
        self.client.wait(60)

    def cool(self) -> None:
        """Leaves nothing cached, in the client or in the kernel."""
        self.unmount()
        self.mount()
        drop_caches()


class WeftCluster:
    """`weft dev`. If it is `hidden`, other processes cannot open its files, and read over the network."""

    ADDRESS = "127.0.0.1:7400"

    def __init__(self, setup: Setup, *, nodes: int, hidden: bool, tls: bool = False) -> None:
        self.command: list[Word] = [setup.weft, "--connect", self.ADDRESS]
        setup.version = run(setup.weft, "--version").strip().replace("weft", "Weft")

        data = setup.scratch / "data"
        seen_as = setup.scratch / "hidden" if hidden else data
        for directory in (data, seen_as):
            directory.mkdir(exist_ok=True)
        if tls:
            self.command += ["--credential", data / "credential"]

        script = 'mount --bind "$1" "$2" && shift 2 && exec "$@"'
        dev: list[Word] = [setup.weft, "dev", "--nodes", nodes, "--dir", seen_as, *(["--tls"] if tls else [])]
        start(setup.scratch / "weft.log", "unshare", "--mount", "sh", "-c", script, "sh", data, seen_as, *dev)
        wait_for("Weft", lambda: self.run("--timeout", 2, "cluster", "status"))

    def run(self, *words: Word) -> str:
        return run(*self.command, *words)

    def start_gateway(self, log: Path, option: str, port: int, *more: Word) -> subprocess.Popen[bytes]:
        gateway = start(log, *self.command, "gateway", option, f"127.0.0.1:{port}", *more)
        wait_for("the gateway", lambda: is_listening(port))
        return gateway


class Weft(System):
    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        governed = setup.system == "weft-tls"
        self.cluster = WeftCluster(setup, nodes=3, hidden=True, tls=governed)

        self.cluster.run("volume", "create", "bench", "--replication", 3)
        if governed:
            self.cluster.run("volume", "quota", "bench", "--bytes", "100G")
            self.cluster.run("policy", "create", "admins", "--read", "r:admin", "--write", "r:admin")
            self.cluster.run("policy", "attach", "admins", "/bench")
        # The leaders move to their preferred nodes.
        time.sleep(5)

    def mount_command(self) -> list[Word]:
        return [*self.cluster.command, "mount", "--volume", "bench", self.mount_point]


class GlusterFS(System):
    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        setup.version = run("glusterfs", "--version").splitlines()[0].replace("glusterfs", "GlusterFS")

        for fixed in map(Path, ("/run/gluster", "/var/log/glusterfs", "/var/lib/glusterd")):
            private = self.dir / fixed.name
            private.mkdir()
            fixed.mkdir(exist_ok=True)
            run("mount", "--bind", private, fixed)
        start(self.dir / "glusterd.log", "glusterd", "--no-daemon")

        gluster = ["gluster", "--mode=script", "volume"]
        wait_for("glusterd", lambda: run(*gluster, "list") is not None)
        bricks = [f"{PRIVATE_ADDRESS}:{self.dir}/brick{number}" for number in range(3)]
        run(*gluster, "create", "bench", "replica", 3, *bricks, "force")
        run(*gluster, "start", "bench")
        wait_for("three bricks", lambda: run(*gluster, "status", "bench", "detail").count(": Y") == 3)

    def mount_command(self) -> list[Word]:
        return [
            "glusterfs",
            "--no-daemon",
            f"--volfile-server={PRIVATE_ADDRESS}",
            "--volfile-id=bench",
            self.mount_point,
        ]


class MooseFS(System):
    """By default neither its master nor its chunk servers flush anything."""

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        setup.version = "MooseFS " + run(
            "dpkg-query", "--show", "--showformat=${source:Upstream-Version}", "moosefs-master"
        )

        exports = self.dir / "exports"
        exports.write_text("* / rw,alldirs,admin,maproot=0:0\n")
        listens = {f"MATO{peer}_LISTEN_HOST": PRIVATE_ADDRESS for peer in ("ML", "CS", "CL")}
        (self.dir / "master").mkdir()
        shutil.copy("/var/lib/mfs/metadata.mfs.empty", self.dir / "master/metadata.mfs")
        self.serve("mfsmaster", "master", {"EXPORTS_FILENAME": exports, **listens})
        wait_for("the master", lambda: is_listening(9421, PRIVATE_ADDRESS))

        for number in range(3):
            disk = self.dir / f"chunks{number}/disk"
            disk.mkdir(parents=True)
            disk.with_name("disks").write_text(f"{disk}\n")
            hosts = dict.fromkeys(("BIND_HOST", "MASTER_HOST", "CSSERV_LISTEN_HOST"), PRIVATE_ADDRESS)
            own: dict[str, Word] = {"HDD_CONF_FILENAME": disk.with_name("disks"), "CSSERV_LISTEN_PORT": 9501 + number}
            self.serve("mfschunkserver", f"chunks{number}", {**hosts, **own})
        servers = ["mfscli", "-H", PRIVATE_ADDRESS, "-SCS", "-p"]
        wait_for("three chunk servers", lambda: run(*servers).count(PRIVATE_ADDRESS) >= 3)

        self.mount()
        run("mfssetgoal", 3, self.mount_point)
        self.unmount()

    def serve(self, program: str, name: str, settings: dict[str, Word]) -> None:
        usual = {"WORKING_USER": "root", "WORKING_GROUP": "root", "NICE_LEVEL": 0, "DISABLE_OOM_KILLER": 0}
        lines = [f"{key} = {value}\n" for key, value in {**usual, "DATA_PATH": self.dir / name, **settings}.items()]
        (self.dir / f"{name}.cfg").write_text("".join(lines))
        start(self.dir / f"{name}.log", program, "-c", self.dir / f"{name}.cfg", "-f", "start")

    def mount_command(self) -> list[Word]:
        return ["mfsmount", "-f", "-H", PRIVATE_ADDRESS, self.mount_point]


def start_system(setup: Setup) -> System:
    if setup.system == "glusterfs":
        return GlusterFS(setup)
    return MooseFS(setup) if setup.system == "moosefs" else Weft(setup)
