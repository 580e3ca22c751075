#!/usr/bin/env python3
"""Builds the image, and runs the chart and the examples on a real Kubernetes whose one machine is emulated.

    tests/kubernetes/run.py BINARY DIRECTORY

It needs root, boto3, and the programs that `.ci/long kubernetes` installs. DIRECTORY keeps the packages and the logs.
"""

import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import boto3
import botocore.exceptions
import control_plane
import guest
from control_plane import ISSUER, get, run, wait_for

PACKAGING = Path(__file__).absolute().parents[2] / "client/cli/packaging"
DATA = os.urandom(5 << 20)
VALUES = {
    "node": {
        "antiAffinity": False,
        "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}},
        # Emulation is ten times slower.
        "settings": {
            "heartbeat_ms": 2000,
            "lease_ms": 15000,
            "raft.heartbeat_ms": 1000,
            "raft.election_min_ms": 5000,
            "raft.election_max_ms": 10000,
        },
    },
    "gateway": {"replicas": 1},
}


def kubectl(*args, **options):
    return run("kubectl", *args, **options)


def helm(verb, *args, **options):
    return run("helm", verb, "weft", PACKAGING / "chart", "--namespace=weft", "--values=values.json", *args, **options)


def pods(component):
    return get(f"/api/v1/namespaces/weft/pods?labelSelector=app.kubernetes.io/component={component}")["items"]


def is_ready(pod):
    conditions = {each["type"]: each["status"] for each in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


def wait_for_nodes(what):
    wait_for(what, lambda: sum(map(is_ready, pods("node"))) == 3)


def admin(script, pod="weft-2"):
    redeem = "[ -f ~/.config/weft/credential ] || weft cluster secret redeem /etc/weft/secrets/admin --timeout 5m >&2"
    return kubectl("exec", pod, "--", "sh", "-ec", f"{redeem}; {script}")


def check_file():
    assert admin("weft cat /data/file | sha256sum").split()[0] == hashlib.sha256(DATA).hexdigest()


def check_image(binary):
    image = Path(run(PACKAGING / "build-image", "--binary", binary, "--out", "image.tar").strip()).absolute()
    print(f"the image has {image.stat().st_size / 1e6:.0f} MB", flush=True)
    assert image.stat().st_size < 150e6

    buildah = ["buildah", "--root", Path("storage").absolute(), "--storage-driver", "vfs"]
    container = run(*buildah, "from", "--quiet", f"docker-archive:{image}").strip()
    print(
        run(*buildah, "run", "--isolation", "chroot", container, "weft", "dev", "--demo").splitlines()[-1], flush=True
    )
    return image


def install():
    kubectl("create", "namespace", "weft")
    kubectl("label", "namespace", "weft", "pod-security.kubernetes.io/enforce=restricted")
    kubectl("create", "-f", "-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": list(guest.volumes())}))
    Path("values.json").write_text(json.dumps(VALUES))
    notes = helm("install")

    wait_for("the guest", lambda: get("/api/v1/nodes")["items"])
    run("ip", "route", "add", guest.PODS, "via", guest.IP)
    wait_for_nodes("three nodes")
    wait_for("the gateway", lambda: any(map(is_ready, pods("gateway"))))

    # As its notes say.
    said = [
        run("sh", "-ec", line) for line in re.findall(r"^  (kubectl .*)", notes, re.M) if "port-forward" not in line
    ]
    assert any("WEFT" in text for text in said) and Path("backup.key").stat().st_size >= 32
    for pod in pods("node"):
        status = kubectl("exec", pod["metadata"]["name"], "--", "cat", "/proc/1/status")
        resident_mib = int(re.search(r"VmRSS:\s+(\d+)", status)[1]) >> 10
        print(f"an idle node has {resident_mib} MiB", flush=True)
        assert resident_mib < 200


def check_tokens():
    """boto3 exchanges a token of the API server, and writes the file that the other steps read."""
    admin(
        f"""weft volume create data; weft team init risk
        for name in trainer forecast; do
            weft user add $name --service-of risk --out - >/dev/null
            weft user bind $name --issuer {ISSUER} --audience weft --subject system:serviceaccount:weft:$name
        done"""
    )
    kubectl("create", "serviceaccount", "trainer")
    with open("/etc/hosts", "a") as hosts:
        hosts.write(f"{pods('gateway')[0]['status']['podIP']} weft-gateway\n")

    os.environ |= {"AWS_ROLE_ARN": "arn:aws:iam::000000000000:role/trainer", "AWS_WEB_IDENTITY_TOKEN_FILE": "token"}
    os.environ |= {"AWS_ENDPOINT_URL": "https://weft-gateway:7480", "AWS_CA_BUNDLE": "ca.crt"}
    Path("token").write_text(kubectl("create", "token", "trainer", "--audience=weft"))
    boto3.Session().client("s3").put_object(Bucket="data", Key="file", Body=DATA)
    check_file()

    for account, audience in ("trainer", "other"), ("default", "weft"):
        Path("token").write_text(kubectl("create", "token", account, f"--audience={audience}"))
        try:
            boto3.Session().client("s3").list_buckets()
        except botocore.exceptions.ClientError as error:
            assert "no service user is bound" in str(error)
        else:
            raise AssertionError(f"a token of {account} for {audience} was accepted")
    print("boto3 has exchanged a token", flush=True)


def check_failures():
    kubectl("delete", "pod", "weft-1")
    wait_for_nodes("a deleted pod")
    check_file()

    kubectl("delete", "persistentvolumeclaim", "data-weft-0", "--wait=false")
    kubectl("delete", "pod", "weft-0")
    try:
        helm("upgrade", "--set=node.settings.repair_after_s=20min", stderr=subprocess.PIPE)
    except subprocess.CalledProcessError as error:
        assert "a node is not ready" in error.stderr
    else:
        raise AssertionError("an upgrade began while a node was down")
    wait_for_nodes("a lost claim of pod 0")
    check_file()

    were_ready = set()

    def is_updated():
        # A survivor may be unready during an election.
        nodes = pods("node")
        were_ready.update(pod["metadata"]["uid"] for pod in nodes if is_ready(pod))
        running = [pod["metadata"]["uid"] for pod in nodes if "deletionTimestamp" not in pod["metadata"]]
        assert len(were_ready.intersection(running)) >= 2, "the update took a second node"
        return sum(is_ready(pod) and "REPAIR_AFTER_S" in json.dumps(pod["spec"]) for pod in nodes) == 3

    secrets = kubectl("get", "secret", "weft-secrets", "weft-tls", "-o", "jsonpath={..data}")
    is_updated()
    # The chart refuses while a survivor is unready.
    wait_for("the upgrade", lambda: helm("upgrade", "--set=node.settings.repair_after_s=20min"))
    wait_for("a rolling update", is_updated)
    assert secrets == kubectl("get", "secret", "weft-secrets", "weft-tls", "-o", "jsonpath={..data}")
    check_file()
    assert len(json.loads(admin("weft node list --json"))) == 3
    admin("weft cluster wait --timeout 5m; weft fsck --deep")


def check_jobs():
    admin(
        r"""printf 'day,sales\n1,10\n2,20\n' > sales.csv
        weft user add loader --service-of risk --out loader.credential
        weft dataset publish sales.csv /datasets/sales --credential loader.credential"""
    )
    kubectl("apply", "-f", PACKAGING / "examples/train.yaml")
    kubectl("create", "job", "backup", "--from=cronjob/weft-backup")
    for job in "train", "backup":
        wait_for(f"the job {job}", lambda job=job: kubectl("get", "job", job, "-o", "jsonpath={.status.succeeded}"))

    kubectl("apply", "-f", PACKAGING / "examples/serve.yaml")
    wait_for("the endpoint", lambda: kubectl("get", "deployment", "forecast", "-o", "jsonpath={.status.readyReplicas}"))
    answer = wait_for("its answer", lambda: admin("wget -qO - http://forecast:8000/forecast.json"))
    assert json.loads(answer) == {"mean": 15}


def check_quorum_loss():
    """As the guide says."""
    kubectl("debug", "weft-2", "--copy-to=rescue", "--profile=restricted", "--container=node", "--", "sleep", "1d")
    kubectl("scale", "statefulset", "weft", "--replicas=0")
    wait_for("the end of the nodes", lambda: not pods("node"))
    kubectl("delete", "persistentvolumeclaim", "data-weft-0", "data-weft-1")

    accept_loss = ["exec", "rescue", "--", "weft", "cluster", "accept-loss"]
    report = wait_for("the copy", lambda: kubectl(*accept_loss, "--dry-run"))
    lost = re.search(r"do not answer: (\d+), (\d+)", report).groups()
    kubectl(*accept_loss, "--lost", ",".join(lost), "--yes")
    kubectl("delete", "pod", "rescue", "--now")
    kubectl("scale", "statefulset", "weft", "--replicas=3")
    wait_for_nodes("two lost claims")
    check_file()


def check_reinstall():
    run("helm", "uninstall", "weft", "--namespace=weft")
    wait_for("the end of the nodes", lambda: not pods("node"))
    helm("install")
    wait_for_nodes("a second install")
    check_file()


def main(binary, tools):
    tools.mkdir(parents=True, exist_ok=True)
    if os.getpid() != 1:
        guest.unpack(tools)
        isolated = "unshare --net --mount --pid --fork --kill-child --mount-proc".split()
        os.execvp("unshare", [*isolated, sys.executable, "-B", __file__, binary, tools])

    work = tools / "run"
    shutil.rmtree(work, ignore_errors=True)
    work.mkdir()
    os.chdir(work)
    os.environ |= {"HOME": str(work), "no_proxy": "*", "NO_PROXY": "*"}
    os.environ |= {"AWS_DEFAULT_REGION": "us-east-1", "AWS_EC2_METADATA_DISABLED": "true"}
    run("mount", "--bind", shutil.copy("/etc/hosts", "hosts"), "/etc/hosts")
    run("ip", "link", "set", "lo", "up")

    image = check_image(binary)
    control_plane.start_all()
    guest.boot(tools, image)
    try:
        for step in install, check_tokens, check_failures, check_jobs, check_reinstall, check_quorum_loss:
            step()
    except Exception:
        subprocess.run(
            "kubectl get pods; kubectl logs -l app.kubernetes.io/name=weft --all-containers --prefix", shell=True
        )
        raise


if __name__ == "__main__":
    main(*(Path(argument).absolute() for argument in sys.argv[1:]))
