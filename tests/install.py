#!/usr/bin/env python3
"""Follows docs/operating/install.md on six machines: `tests/install.py PACKAGE`, with a .deb or a tarball.

Each machine is a systemd container on an overlay of this machine's root. Their network has no route to any other.
"""

import contextlib
import json
import re
import shutil
import subprocess
import sys
import tempfile
import time
import uuid
from pathlib import Path

GUIDE = Path(__file__).parent.parent / "docs/operating/install.md"
HOSTS = {name: f"10.77.0.{n}" for n, name in enumerate(["node1", "node2", "node3", "gateway", "laptop", "edge"], 1)}
PREFIX = f"weft-{uuid.uuid4().hex[:6]}"


def run(*command, **options):
    return subprocess.run(command, check=True, text=True, timeout=300, **options).stdout


def wait_for(what, find):
    deadline = time.monotonic() + 60
    while not (found := find()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)
    return found


def namespace(stack, name):
    run("ip", "netns", "add", f"{PREFIX}-{name}")
    stack.callback(run, "ip", "netns", "delete", f"{PREFIX}-{name}")
    return lambda command: run("ip", "-n", f"{PREFIX}-{name}", *command.split())


class Machine:
    def __init__(self, stack, directory, name, switch):
        ip = namespace(stack, name)
        switch(f"link add {name} type veth peer eth0 netns {PREFIX}-{name}")
        switch(f"link set {name} master switch up")
        for command in [f"address add {HOSTS[name]}/24 dev eth0", "link set eth0 up", "link set lo up"]:
            ip(command)

        upper, work, root = (directory / "memory" / name / part for part in ["upper", "work", "root"])
        data = directory / name
        for each in upper, work, root, data:
            each.mkdir(parents=True)
        run("mount", "-t", "overlay", "-o", f"lowerdir=/,upperdir={upper},workdir={work}", "overlay", root)
        stack.callback(run, "umount", root)
        (root / "etc/hostname").write_text(name)
        (root / "etc/hosts").write_text("".join(f"{address} {host}\n" for host, address in HOSTS.items()))
        (root / "etc/machine-id").write_text(uuid.uuid4().hex)
        # None of this machine's services is started.
        (root / "etc/systemd/system/empty.target").write_text("[Unit]\nWants=sysinit.target\n")
        self.data = data

        options = f"--quiet --boot --register=no --keep-unit --console=passive --resolv-conf=off --machine={name}"
        network = f"--network-namespace-path=/run/netns/{PREFIX}-{name}"
        command = ["systemd-nspawn", *options.split(), network, f"--bind={data}:/var/lib/weft", f"--directory={root}"]
        self.process = subprocess.Popen([*command, "systemd.unit=empty.target"], stdout=subprocess.DEVNULL)
        stack.callback(self.stop)
        self.pid = wait_for(f"{name} to boot", self.find_systemd)
        self.root = Path(f"/proc/{self.pid}/root")
        # As udev would. On a host without udev only root may open the host's own device file.
        self.sh("rm -f /dev/fuse; mknod -m 666 /dev/fuse c 10 229")

    def find_systemd(self):
        assert self.process.poll() is None, "the container exited"
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        return next((pid for pid in children if Path(f"/proc/{pid}/root/run/systemd/private").exists()), None)

    def stop(self):
        self.process.terminate()
        self.process.wait(120)

    def sh(self, script, user="root"):
        enter = ["nsenter", "--all", "--target", self.pid, "env", "-i", "PATH=/usr/local/bin:/usr/bin:/usr/sbin"]
        login = ["runuser", "-u", user, "--", "bash", "-euo", "pipefail", "-c", f"cd\n{script}"]
        return run(*enter, *login, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)

    def install(self, package):
        shutil.copy(package, self.root / "root")
        self.data.chmod(0o700)
        if package.suffix == ".deb":
            self.sh("dpkg --install weft_*.deb")
        else:
            self.sh(re.search(r"`(tar -xf .*?)`", GUIDE.read_text())[1])
        # The directory was there before the package, as a mounted disk would be.
        self.sh("chown weft: /var/lib/weft")


def scp(machines, source, line):
    file, user, host, directory = re.fullmatch(r"scp (\S+) (?:(\w+)@)?(\w+):(\S*)", line).groups()
    text, mode = source.sh(f"cat {file}"), source.sh(f"stat -c %a {file}").strip()
    target = f"{directory}{Path(file).name}"
    machines[host].sh(f"cat >{target} <<'END'\n{text.rstrip()}\nEND\nchmod {mode} {target}", user or "root")


def follow(guide: str, machines: dict[str, Machine], share: str) -> None:
    blocks = re.findall(r"```sh\n# on (.*?)(?:, as (\w+))?\n(.*?)```", guide, re.DOTALL)
    assert len(blocks) == guide.count("```sh")
    for hosts, user, script in blocks:
        for host in re.split(", | and ", hosts):
            for line in script.replace("\\\n", "").replace("/usr/share/weft", share).splitlines():
                print(f"{host}: {line}", flush=True)
                if line.startswith("scp "):
                    scp(machines, machines[host], line)
                else:
                    machines[host].sh(line, user or "root")


def check(machines, share):
    node1, gateway, laptop = machines["node1"], machines["gateway"], machines["laptop"]
    laptop.sh("cmp weft/photos/os-release /etc/os-release; weft unmount weft", "anna")
    assert node1.sh("weft cat /notes/first") == "hello\n"
    assert node1.sh("ps -o user= -C weft") == "weft\n"
    assert "node2:7400" in node1.sh("weft node list")

    created = json.loads(laptop.sh("weft key create --json", "anna"))
    key, secret = created["access_key"], created["secret_key"]
    signed = f"--aws-sigv4 aws:amz:us-east-1:s3 --user {key}:{secret} -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'"
    assert laptop.sh(f"curl -sS --cacert gateway.crt {signed} https://gateway:7480/notes/first", "anna") == "hello\n"
    assert "Weft" in laptop.sh("curl -sSL --cacert gateway.crt https://gateway:7490/", "anna")
    login = f"-X security.protocol=SASL_SSL -X sasl.mechanism=PLAIN -X sasl.username={key} -X sasl.password={secret}"
    kcat = f"kcat -b gateway:9093 -X ssl.ca.location=gateway.crt {login} -t events"
    laptop.sh("weft stream create events", "anna")
    assert laptop.sh(f"echo one | {kcat} -P; {kcat} -C -e -q", "anna") == "one\n"

    node1.sh("weft user add mount --uids '*'")
    scp(machines, node1, "scp mount.credential gateway:/etc/weft/")
    gateway.sh(f"cp {share}/mount.env /etc/weft/mount-mnt-weft.env; systemctl start weft-mount@mnt-weft")
    gateway.sh("mkdir /mnt/weft/last; echo kept >/mnt/weft/last/f; systemctl stop weft-mount@mnt-weft")
    assert gateway.sh("ls /mnt/weft") == ""
    helper = "mount -t fuse.weft node1 /mnt/weft -o credential=/etc/weft/mount.credential >/dev/null"
    assert gateway.sh(f"{helper}; cat /mnt/weft/last/f; weft unmount /mnt/weft") == "kept\n"
    check_beside_a_node(node1, share)

    machines["node2"].sh("systemctl kill --kill-whom main -s KILL weft-node@1")
    machines["node2"].sh("sleep 5; systemctl is-active weft-node@1")
    node1.sh("weft cluster wait; weft fsck")
    units = "weft-{node@1,gateway,mount@mnt-weft,backup}.service weft-backup.timer"
    assert node1.sh(f"systemd-analyze verify {units} 2>&1") == ""
    node1.sh(f"promtool check rules {share}/alerts.yml; man weft-model-publish | grep -e --alias")


def check_beside_a_node(node, share):
    """A gateway and mounts on a node's machine."""
    node.sh("install -Dm600 gateway.credential /etc/weft/gateway/credential; cp mount.credential /etc/weft/")
    node.sh(f"(grep ^WEFT_ {share}/gateway.env; echo OPTIONS=--s3 127.0.0.1:7480) >/etc/weft/gateway.env")
    node.sh("systemctl start weft-gateway; head -c 20M /dev/urandom >big; weft put big /notes/")

    # The gateway reads chunks from the node's files, and sees nothing else of its directory.
    created = json.loads(node.sh("weft key create --json"))
    user = f"{created['access_key']}:{created['secret_key']}"
    signed = f"--aws-sigv4 aws:amz:us-east-1:s3 --user {user} -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD'"
    node.sh(f"curl -fs --retry 5 --retry-connrefused {signed} http://127.0.0.1:7480/notes/big | cmp - big")
    process = "/proc/" + node.sh("systemctl show --value -p MainPID weft-gateway").strip()
    assert "/chunks/segments/" in node.sh(f"ls -l {process}/fd")
    assert node.sh(f"ls {process}/root/var/lib/weft/1") == "chunks\n"
    node.sh(f"nsenter --mount={process}/ns/mnt sh -c '! test -w /proc/sys/kernel/hostname -o -w /proc/sysrq-trigger'")

    options = "_netdev,x-systemd.after=weft-nodes.target,credential=/etc/weft/mount.credential"
    node.sh(f"echo 'node1 /mnt/fstab fuse.weft {options} 0 0' >/etc/fstab; systemctl daemon-reload")
    node.sh("systemctl start mnt-fstab.mount; mkdir /mnt/fstab/new; echo kept >/mnt/fstab/new/f")
    node.sh("systemctl stop mnt-fstab.mount")
    assert node.sh("weft cat /new/f") == "kept\n"

    node.sh("systemctl is-active weft-nodes.target")
    assert "weft-node@1.service" in node.sh("systemctl show -p After weft-nodes.target")
    for unit in ["weft-gateway", "weft-mount@mnt-weft", "mnt-fstab.mount"]:
        assert "weft-nodes.target" in node.sh(f"systemctl show -p After {unit}")


def share_of(package: Path) -> str:
    return "/usr/share/weft" if package.suffix == ".deb" else "/usr/local/share/weft"


def boot(stack: contextlib.ExitStack, names: list[str], package: Path) -> dict[str, Machine]:
    directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    # An overlay's upper layer must not be inside its lower one.
    run("mount", "--mkdir", "-t", "tmpfs", "tmpfs", directory / "memory")
    stack.callback(run, "umount", directory / "memory")
    switch = namespace(stack, "switch")
    switch("link add switch up type bridge")
    machines = {name: Machine(stack, directory, name, switch) for name in names}
    for machine in machines.values():
        machine.install(package)
    return machines


def main(package):
    share = share_of(package)
    with contextlib.ExitStack() as stack:
        machines = boot(stack, list(HOSTS), package)
        shutil.copy(shutil.which("promtool"), machines["node1"].root / "usr/local/bin")
        machines["laptop"].sh("groupadd --gid 1500 anna; useradd --create-home --uid 1500 --gid 1500 anna")
        follow(GUIDE.read_text(), machines, share)
        check(machines, share)
    print(f"passed: {package.name}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
