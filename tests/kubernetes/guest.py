"""An emulated machine with a kubelet and containerd. Never run them outside it: they change the kernel's settings."""

import json
import os
import re
import shutil
from pathlib import Path

from control_plane import ADDRESS, run, start

IP = "10.77.0.2"
PODS = "10.88.0.0/24"
DISKS = 8

INIT = f"""#!/bin/sh
export PATH=/usr/bin:/usr/sbin:/bin
mount -t proc proc /proc; mount -t sysfs sys /sys; mount -t cgroup2 cgroup /sys/fs/cgroup; mount -t devtmpfs dev /dev
mkdir -p /dev/pts /dev/shm; mount -t devpts pts /dev/pts; mount -t tmpfs run /run; mount --make-rshared /
for module in virtio_pci virtio_net overlay veth bridge; do modprobe $module; done
hostname guest; ip link set lo up; ip addr add {IP}/24 dev eth0; ip link set eth0 up; ip route add default via {ADDRESS}

containerd --log-level warn &
for image in /images/*; do
    until ctr --namespace k8s.io images import $image; do sleep 1; done
done
exec kubelet --config /etc/kubelet.json --kubeconfig /etc/kubeconfig --node-ip {IP}
"""
CONTAINERD = """version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/pause:1"
disable_apparmor = true
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupDriver": "cgroupfs",
    "clusterDNS": [ADDRESS],
    "clusterDomain": "cluster.local",
    "localStorageCapacityIsolation": False,
    "makeIPTablesUtilChains": False,
    "runtimeRequestTimeout": "10m",
}
BRIDGE = {
    "type": "bridge",
    "isDefaultGateway": True,
    "hairpinMode": True,
    "ipam": {"type": "host-local", "subnet": PODS},
}


def unpack(tools):
    """Unpacks QEMU and the guest's packages, since installing them would remove others or start daemons."""
    kernel = re.search(r"Depends: (\S+)", run("apt-cache", "depends", "linux-image-cloud-amd64"))[1]
    qemu = re.findall(
        r"^Inst (\S+)", run("apt-get", "install", "-s", "--no-install-recommends", "qemu-system-x86"), re.M
    )
    for name, packages in ("qemu", qemu), ("guest", [kernel, "containerd", "runc", "containernetworking-plugins"]):
        if not (tools / name).exists():
            draft = tools / f"{name}.new"
            (draft / "tree").mkdir(parents=True, exist_ok=True)
            if packages:
                run("apt-get", "download", "-qq", *packages, cwd=draft)
            for package in draft.glob("*.deb"):
                run("dpkg-deb", "--extract", package, draft / "tree")
            (draft / "tree").rename(tools / name)
            shutil.rmtree(draft)


def build_disk(tools, image):
    root = Path("root").absolute()
    shutil.copytree(tools / "guest", root, symlinks=True, copy_function=os.link)
    for name in ["bin", "proc", "sys", "dev", "run", "tmp", "images", "opt/cni", *(f"disks/{n}" for n in range(DISKS))]:
        (root / name).mkdir(parents=True, exist_ok=True)
    (root / "opt/cni/bin").symlink_to("/usr/lib/cni")

    shutil.copy(shutil.which("busybox"), root / "bin")
    for applet in set(run("busybox", "--list").split()) - {"busybox", "mount", "umount"}:
        (root / "bin" / applet).symlink_to("busybox")
    for program in "kubelet", "mount", "umount":
        shutil.copy(shutil.which(program), root / "usr/bin")
    programs = [root / "usr/bin" / name for name in ("kubelet", "mount", "containerd", "ctr")] + [
        root / "usr/sbin/runc"
    ]
    for library in set(re.findall(r"(/\S+) \(0x", run("ldd", *programs))):
        (root / library[1:]).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, root / library[1:])
    run("busybox", "depmod", "-b", root, next((root / "lib/modules").iterdir()).name)

    files = {
        "init": INIT,
        "etc/containerd/config.toml": CONTAINERD,
        "etc/cni/net.d/pods.conf": json.dumps({"cniVersion": "1.0.0", "name": "pods"} | BRIDGE),
        "etc/kubelet.json": json.dumps(KUBELET),
        "etc/kubeconfig": Path("kubeconfig").read_text(),
        "etc/hosts": "127.0.0.1 localhost guest\n",
        "etc/machine-id": "0" * 32,
        "etc/passwd": "root:x:0:0::/:/bin/sh\n",
        "etc/resolv.conf": "",
    }
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).unlink(missing_ok=True)
        (root / name).write_text(text)
    (root / "init").chmod(0o755)

    buildah = ["buildah", "--root", Path("storage").absolute(), "--storage-driver", "vfs"]
    pause = run(*buildah, "from", "scratch").strip()
    run(*buildah, "copy", "--quiet", pause, shutil.which("busybox"), "/busybox")
    run(*buildah, "config", "--entrypoint", '["/busybox", "sleep", "1000000"]', pause)
    run(*buildah, "commit", "--quiet", pause, f"docker-archive:{root}/images/pause.tar:localhost/pause:1")
    shutil.copy(image, root / "images")
    run("mke2fs", "-q", "-t", "ext4", "-d", root, "disk", "16G")


def boot(tools, image):
    build_disk(tools, image)
    qemu = tools / "qemu/usr"
    machine = f"""-accel tcg -cpu Westmere -smp 2 -m 6G -nographic -no-reboot
        -L {qemu}/share/qemu -L {qemu}/share/seabios
        -drive file=disk,format=raw,if=none,id=disk,cache=unsafe -device nvme,drive=disk,serial=1
        -netdev tap,id=net,ifname=tap0,script=no,downscript=no -device virtio-net-pci,netdev=net,romfile=
        -kernel {next((tools / "guest/boot").glob("vmlinuz-*"))}"""
    kernel = "root=/dev/nvme0n1 rootwait rw init=/init console=ttyS0 quiet panic=1 mitigations=off"

    libraries = qemu / "lib/x86_64-linux-gnu"
    variables = [f"PATH={qemu}/bin:/usr/bin", f"LD_LIBRARY_PATH={libraries}", f"QEMU_MODULE_DIR={libraries}/qemu"]
    start("guest", "env", *variables, "qemu-system-x86_64", *machine.split(), "-append", kernel)


def volumes():
    """One for each claim, and spares."""
    on_guest = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["guest"]}]}
    for number in range(DISKS):
        spec = {
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": f"/disks/{number}"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_guest]}},
        }
        yield {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"disk-{number}"}, "spec": spec}
