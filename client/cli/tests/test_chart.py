"""The chart's pods as plain processes. `clients/unattended.rs` runs this in namespaces of its own."""

import base64
import hashlib
import itertools
import json
import os
import re
import shutil
import ssl
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

import pytest
import yaml

CHART = Path(__file__).parents[1] / "packaging/chart"
UID = 65532
NODES = "weft-{}.weft-nodes.lab.svc.cluster.local"
GATEWAY = "weft-gateway-0.weft-kafka.lab.svc.cluster.local"


def wait_for(what, done, seconds=240):
    deadline = time.monotonic() + seconds
    while not done():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.2)


def render(*values):
    command = ["helm", "template", "weft", CHART, "--namespace=lab", "--set=gateway.kubernetesApi=", *values]
    documents = filter(None, yaml.safe_load_all(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout))
    return {(each["kind"], each["metadata"]["name"]): each for each in documents}


class Pod:
    """Does a kubelet's part. Each volume is a directory, whose path replaces the mount's in commands and variables."""

    def __init__(self, release, template, name, ip):
        self.release, self.spec, self.ip = release, template["spec"], ip
        self.fields = {"metadata.name": name, "status.podIP": ip, "spec.nodeName": f"host-of-{name}"}
        self.dir = release.dir / name
        self.process = None

    def volume(self, name):
        path = self.dir / name
        if not path.exists():
            path.mkdir(parents=True)
            os.chown(path, 0, UID)
            path.chmod(0o2775)
        secret = next((each.get("secret") for each in self.spec["volumes"] if each["name"] == name), None)
        if secret:
            data = self.release.objects["Secret", secret["secretName"]]["data"]
            for key in [item["key"] for item in secret.get("items", [])] or data:
                (path / key).write_bytes(base64.b64decode(data[key]))
                (path / key).chmod(secret["defaultMode"])
        return path

    def spawn(self, container, command=None, **options):
        mounts = {each["mountPath"]: self.volume(each["name"]) for each in container["volumeMounts"]}
        env = {"HOME": str(mounts["/tmp"])}

        def expand(text):
            text = re.sub("|".join(rf"(?<![\w/]){path}\b" for path in mounts), lambda at: str(mounts[at[0]]), text)
            return re.sub(r"\$\((\w+)\)", lambda name: env.get(name[1], name[0]), text)

        for source in container.get("envFrom", []):
            env |= self.release.objects["ConfigMap", source["configMapRef"]["name"]]["data"]
        for each in container["env"]:
            source = each.get("valueFrom", {})
            if field := source.get("fieldRef"):
                env[each["name"]] = self.fields[field["fieldPath"]]
            elif key := source.get("configMapKeyRef"):
                env[each["name"]] = self.release.objects["ConfigMap", key["name"]]["data"][key["key"]]
            else:
                env[each["name"]] = expand(each["value"])

        env["PATH"] = f"{self.release.dir}/bin:/usr/bin:/bin"
        command = [expand(word) for word in command or container["command"] + container.get("args", [])]
        return subprocess.Popen(command, env=env, cwd=env["HOME"], user=UID, group=UID, extra_groups=[], **options)

    def start(self):
        for container in self.spec.get("initContainers", []):
            assert self.spawn(container).wait(240) == 0
        self.process = self.spawn(self.spec["containers"][0])
        self.release.processes.append(self.process)
        return self

    def kill(self):
        self.process.kill()
        self.process.wait()

    def sh(self, script, check=True):
        process = self.spawn(self.spec["containers"][0], ["sh", "-ec", script], stdout=subprocess.PIPE, text=True)
        output = process.communicate()[0]
        assert (process.returncode == 0) == check, script
        return output

    def probe(self, kind):
        container = self.spec["containers"][0]
        ask = container[f"{kind}Probe"]["httpGet"]
        port = next(each["containerPort"] for each in container["ports"] if each["name"] == ask["port"])
        url = f"{ask.get('scheme', 'http').lower()}://{self.ip}:{port}{ask['path']}"
        try:
            with urllib.request.urlopen(url, timeout=10, context=ssl._create_unverified_context()) as reply:
                return reply.status, reply.read().decode()
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        except OSError:
            return None, ""

    def is_ready(self):
        return self.probe("readiness")[0] == 200


class Release:
    def __init__(self, directory):
        self.dir = directory
        self.objects = render()
        self.processes = []
        template = self.objects["StatefulSet", "weft"]["spec"]["template"]
        self.nodes = [Pod(self, template, f"weft-{number}", f"127.0.1.{number + 1}") for number in range(4)]

    def gateway(self):
        return Pod(self, self.objects["StatefulSet", "weft-gateway"]["spec"]["template"], "weft-gateway-0", "127.0.0.1")

    def stop(self):
        for process in self.processes:
            process.kill()
            process.wait()

    def wait_until_ready(self, count=3):
        wait_for("the nodes", lambda: all(node.is_ready() for node in self.nodes[:count]))

    def admin(self, script, node=1, **options):
        return self.nodes[node].sh(
            f"weft cluster secret redeem /etc/weft/secrets/admin --timeout 2m >&2; {script}", **options
        )

    def members(self):
        return sorted((node["addr"], node["host"]) for node in json.loads(self.admin("weft node list --json")))

    def check_members(self, count):
        expected = [(f"{NODES.format(number)}:7400", f"host-of-weft-{number}") for number in range(count)]
        assert [addr for addr, _ in self.members()] == [addr for addr, _ in expected]
        # The first heartbeat makes a node ready, and the leader stores its labels in its next round.
        wait_for("the labels", lambda: self.members() == expected)


@pytest.fixture(scope="module")
def names(tmp_path_factory):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    hosts = tmp_path_factory.mktemp("names") / "hosts"
    lines = [f"127.0.1.{number + 1} {NODES.format(number)}" for number in range(4)]
    hosts.write_text("\n".join([*lines, f"127.0.0.1 localhost {GATEWAY}\n"]))
    subprocess.run(["mount", "--bind", hosts, "/etc/hosts"], check=True)
    os.environ["no_proxy"] = "*"


@pytest.fixture
def release(names):
    directory = Path(tempfile.mkdtemp(dir="/dev/shm"))
    directory.chmod(0o755)
    # The pods' user may not reach the binary where it is.
    (directory / "bin").mkdir()
    (directory / "bin/weft").touch()
    subprocess.run(["mount", "--bind", shutil.which("weft"), directory / "bin/weft"], check=True)

    release = Release(directory)
    yield release
    release.stop()
    subprocess.run(["umount", "--lazy", directory / "bin/weft"], check=True)
    shutil.rmtree(directory)


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
def test_nodes_form_one_cluster_in_any_order_and_after_kills(release, order):
    for number in order:
        release.nodes[number].start()

    # A kill at some point of the first start.
    time.sleep(order[0] * 0.7 + order[1] * 0.3)
    release.nodes[order[2]].kill()
    release.nodes[order[2]].start()

    release.wait_until_ready()
    release.check_members(3)


def test_a_first_node_without_its_disk_waits_for_the_cluster(release):
    first, *others = release.nodes[:3]
    for node in release.nodes[:3]:
        node.start()
    release.wait_until_ready()
    release.admin("weft volume create data; head -c 5000000 /dev/urandom > file; weft put file /data/")
    digest = hashlib.sha256((release.nodes[1].dir / "tmp/file").read_bytes()).hexdigest()

    # Without a quorum the survivor is alive, and not ready.
    first.kill()
    others[0].kill()
    wait_for("the end of its lease", lambda: not others[1].is_ready())
    assert others[1].probe("liveness")[0] == 200

    others[1].kill()
    replaced = first.dir.rename(release.dir / "replaced")
    first.start()
    wait_for("its first round", lambda: "waiting to join" in first.probe("readiness")[1])
    assert first.probe("liveness")[0] == 200 and not (first.dir / "data/data/identity").exists()

    for node in others:
        node.start()
    wait_for("the first node", first.is_ready)

    # Ready means that another node may go.
    others[1].kill()
    assert release.admin("weft cat /data/file | sha256sum").split()[0] == digest
    release.check_members(3)

    # A disk that was replaced comes back. Its node is rejected, and is the first that clients ask.
    others[1].start()
    first.kill()
    shutil.rmtree(first.dir)
    replaced.rename(first.dir)
    first.start()
    wait_for("its rejection", lambda: "rejects this node" in first.probe("readiness")[1])
    assert release.admin("weft cat /data/file | sha256sum").split()[0] == digest


def test_a_node_on_an_older_copy_of_its_disk_is_ready_only_when_it_has_caught_up(release):
    nodes = [node.start() for node in release.nodes[:3]]
    release.wait_until_ready()
    release.admin("weft volume create data --replication 2")
    nodes[2].kill()
    subprocess.run(["cp", "-a", nodes[2].dir, release.dir / "older"], check=True)
    nodes[2].start()
    release.wait_until_ready()
    release.admin("mkdir files; for n in $(seq 12); do head -c 5000000 /dev/urandom > files/$n; done")
    release.admin("weft put -q -r files /data/files")

    nodes[2].kill()
    shutil.rmtree(nodes[2].dir)
    (release.dir / "older").rename(nodes[2].dir)
    nodes[2].start()
    release.wait_until_ready()
    nodes[1].kill()
    nodes[0].sh("weft cluster secret redeem /etc/weft/secrets/admin --timeout 2m; weft get -q -r /data/files copy")


def test_the_gateway_the_backup_and_a_fourth_node_need_no_operator(release):
    for node in release.nodes[:3]:
        node.start()
    wait_for("the gateway", release.gateway().start().is_ready)
    release.wait_until_ready()

    key = json.loads(
        release.admin("weft volume create data >&2; echo rows | weft put -q - /data/file; weft key create --json")
    )
    authority = release.dir / "ca.crt"
    authority.write_text(release.objects["ConfigMap", "weft-ca"]["data"]["ca.crt"])
    signed = ["--aws-sigv4", "aws:amz:us-east-1:s3", "--user", f"{key['access_key']}:{key['secret_key']}"]
    curl = ["curl", "-fsS", "--cacert", authority, "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
    assert subprocess.check_output([*curl, *signed, f"https://{GATEWAY}:7480/data/file"]) == b"rows\n"
    assert b"Sign in" in subprocess.check_output([*curl, "https://localhost:7490/sign-in"])

    init = next(each for (kind, _), each in release.objects.items() if kind == "Job")["spec"]["template"]
    daily = release.objects["CronJob", "weft-backup"]["spec"]["jobTemplate"]["spec"]["template"]
    for template, code in [(daily, 1), (init, 0), (init, 0), (daily, 0)]:
        job = Pod(release, template, "backup", "").start()
        assert job.process.wait(240) == code
    assert len(json.loads(job.sh("weft backup list $REPOSITORY --json"))) == 1

    # Only the list of peers and the number change.
    larger = render("--set=node.replicas=4")
    assert (
        larger["StatefulSet", "weft"]["spec"]["template"] == release.objects["StatefulSet", "weft"]["spec"]["template"]
    )
    release.objects["ConfigMap", "weft-peers"] = larger["ConfigMap", "weft-peers"]
    fourth = release.nodes[3].start()
    release.wait_until_ready(4)
    release.check_members(4)

    # A revoked secret admits no node, although the others start with it again.
    join = next(
        each for each in json.loads(release.admin("weft cluster secret list --json")) if each["purpose"] == "join"
    )
    release.admin(f"weft cluster secret revoke {join['id']}")
    for node in release.nodes[0], fourth:
        node.kill()
    shutil.rmtree(fourth.dir)
    release.nodes[0].start()
    fourth.start()
    wait_for("the refusal", lambda: "has been revoked" in fourth.probe("readiness")[1])


def test_a_new_installation_restores_a_backup(release):
    def run_job(objects, kind):
        spec = next(each for (of, _), each in objects.items() if of == kind)["spec"]
        template = spec.get("jobTemplate", {"spec": spec})["spec"]["template"]
        job = Pod(release, template, "backup", "").start()
        assert job.process.wait(240) == 0
        return job

    for node in release.nodes[:3]:
        node.start()
    release.admin("weft cluster wait; weft volume create data; echo rows | weft put - /data/file")
    release.gateway().start()
    run_job(release.objects, "Job")
    [backup] = json.loads(run_job(release.objects, "CronJob").sh("weft backup list $REPOSITORY --json"))

    release.stop()
    for directory in [*release.dir.glob("weft-*"), release.dir / "backup/tmp"]:
        shutil.rmtree(directory)
    for node in release.nodes[:3]:
        node.start()

    # The empty cluster's backup is then the latest.
    run_job(release.objects, "CronJob")
    restoring = render(f"--set=backup.restore={backup['id']}")
    assert restoring["StatefulSet", "weft-gateway"]["spec"]["replicas"] == 0
    run_job(restoring, "Job")
    wait_for("the gateway", release.gateway().start().is_ready)
    assert release.admin("weft cat /data/file") == "rows\n"


def test_the_certificate_is_valid_for_an_address():
    certificate = render("--set=gateway.hosts={10.0.0.5,weft.example.org}")["Secret", "weft-tls"]["data"]["tls.crt"]
    text = subprocess.check_output(["openssl", "x509", "-noout", "-text"], input=base64.b64decode(certificate))
    assert b"IP Address:10.0.0.5" in text and b"DNS:weft.example.org" in text
    assert render("--set=gateway.hosts=null")


@pytest.mark.parametrize(
    "value", ["node.replicas=2", "node.replica=3", "node.settings.data=/x", "backup.restore=latest"]
)
def test_the_schema_refuses(value):
    with pytest.raises(subprocess.CalledProcessError):
        render(f"--set={value}")
