#!/usr/bin/env python3
"""Follows docs/operating/disks.md on three machines, as install.py does: `tests/install_disks.py PACKAGE`.

Each disk is a tmpfs, so unmounting it leaves an empty one, as swapping it would.
"""

import contextlib
import json
import sys
from pathlib import Path

from install import GUIDE, Machine, boot, follow, share_of, wait_for

OPTIONS = "noatime,nofail,X-mount.mkdir"
SECTIONS = {text.split("\n")[0]: text for text in GUIDE.with_name("disks.md").read_text().split("\n## ")[1:]}


def attach_disks(machine: Machine) -> None:
    """The hard disks are bind mounts, so that they keep their data while the SSD is replaced."""
    machine.sh(f"umount /var/lib/weft; echo 'ssd /var/lib/weft tmpfs size=2G,{OPTIONS} 0 0' >/etc/fstab")
    for n in 1, 2:
        machine.sh(f"mount --mkdir -t tmpfs -o size=2G,mode=755 disk /mnt/disk{n}")
        machine.sh(f"echo '/mnt/disk{n} /var/lib/weft/{n} none bind,{OPTIONS} 0 0' >>/etc/fstab")


def check_cluster(node: Machine) -> None:
    def status() -> dict:
        return json.loads(node.sh("weft cluster status --json || true"))

    def is_settled() -> bool:
        before = status()["placement"]
        node.sh("sleep 5; weft cluster wait")
        return status()["placement"] == before

    # fsck reports a member that is backfilling.
    wait_for("the last move", is_settled)
    wait_for("replicas on separate hosts", lambda: status()["hosts_may_fail"] == 1)
    roles = sorted((each["addr"], each["meta"], each["chunk"]) for each in status()["nodes"])
    assert roles == [(f"node{n}:{port}", port == 7400, port != 7400) for n in (1, 2, 3) for port in (7400, 7501, 7502)]
    node.sh("weft cat /datasets/bash | cmp - /usr/bin/bash; weft fsck --deep >&2")
    assert node.sh("ls /var/lib/weft/index") == "1\n2\n"
    assert "index" not in node.sh("ls /var/lib/weft/1/chunks").split()


def check_unmounted_disk(node: Machine, share: str) -> None:
    def refusal(command: str) -> str:
        return node.sh(f"! {command} 2>&1")

    # Otherwise systemd would mount it.
    node.sh("cp /etc/fstab fstab; sed -i /disk2/d /etc/fstab; systemctl daemon-reload")
    join = "runuser -u weft -- weft cluster join --config /etc/weft/node-2.toml --peer node1 --token -"
    assert "no disk is mounted" in refusal(f"{share}/configure-disk 2")
    assert "Assertion failed" in refusal("systemctl start weft-node@2")
    assert "not permitted" in refusal(f"weft cluster token | {join}")
    assert node.sh("ls -A /var/lib/weft/2") == ""

    node.sh("mount --bind /mnt/disk1 /var/lib/weft/2")
    assert "same file system" in refusal(f"{share}/configure-disk 2")
    node.sh("umount /var/lib/weft/2; cp fstab /etc/fstab; systemctl daemon-reload")


def main(package: Path) -> None:
    share = share_of(package)
    with contextlib.ExitStack() as stack:
        machines = boot(stack, ["node1", "node2", "node3"], package)
        node1, node2, node3 = machines.values()
        for machine in machines.values():
            attach_disks(machine)
        follow(SECTIONS["Mount the disks"] + SECTIONS["Create the cluster"], machines, share)
        check_cluster(node1)
        assert node1.sh("systemd-analyze verify --man=no weft-node@1.service weft-gateway.service 2>&1") == ""

        before = set(node1.sh("pgrep -x weft").split())
        node1.install(package)
        follow(SECTIONS["Upgrade"], machines, share)
        assert len(set(node1.sh("pgrep -x weft").split()) - before) == 3

        removal, insertion = SECTIONS["Replace a hard disk"].split("Swap the disk")
        follow(removal, machines, share)
        check_unmounted_disk(node1, share)
        node1.sh("umount /mnt/disk2; mount -t tmpfs -o size=2G,mode=755 disk /mnt/disk2")
        follow(insertion, machines, share)
        check_cluster(node1)

        follow(SECTIONS["Replace the SSD"], machines, share)
        check_cluster(node1)

        follow(SECTIONS["Remove a server"], machines, share)
        node3.sh("! pgrep -x weft")
        node1.sh("weft cat /datasets/bash | cmp - /usr/bin/bash")
        if package.suffix == ".deb":
            node2.sh("dpkg --remove weft; ls /var/lib/weft/{0,1,2}/identity; ! pgrep -x weft")
    print(f"passed: {package.name}")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
