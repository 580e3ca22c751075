"""A real Kubernetes control plane and a cluster DNS, in the caller's network namespace."""

import json
import os
import socket
import ssl
import struct
import subprocess
import threading
import time
import urllib.request

ADDRESS = "10.77.0.1"
ISSUER = "https://kubernetes.default.svc.cluster.local"
TOKEN = os.urandom(16).hex()


def run(*command, **options):
    return subprocess.run(list(map(str, command)), check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def wait_for(what, done, seconds=900):
    began = time.monotonic()
    while True:
        try:
            if result := done():
                print(f"{time.monotonic() - began:5.0f} s: {what}", flush=True)
                return result
        except (OSError, subprocess.CalledProcessError):
            pass
        assert time.monotonic() < began + seconds, f"waited in vain for {what}"
        time.sleep(1)


def start(name, *command):
    with open(f"{name}.log", "w") as log:
        return subprocess.Popen(list(map(str, command)), stdin=subprocess.DEVNULL, stdout=log, stderr=log)


def get(path):
    request = urllib.request.Request(f"https://{ADDRESS}{path}", headers={"Authorization": f"Bearer {TOKEN}"})
    with urllib.request.urlopen(request, timeout=20, context=ssl.create_default_context(cafile="api-ca.crt")) as reply:
        return json.load(reply)


def start_all():
    """Its files are in the working directory."""
    run(
        "sh",
        "-ec",
        f"ip link set lo up; ip tuntap add tap0 mode tap; ip addr add {ADDRESS}/24 dev tap0; ip link set tap0 up",
    )
    new = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-noenc"]
    run(*new, "-subj", "/CN=ca", "-keyout", "api-ca.key", "-out", "api-ca.crt", stderr=subprocess.DEVNULL)
    names = [
        "-addext",
        f"subjectAltName=IP:{ADDRESS},DNS:kubernetes.default.svc",
        "-addext",
        "basicConstraints=CA:false",
    ]
    signed = ["-CA", "api-ca.crt", "-CAkey", "api-ca.key", "-subj", "/CN=api", "-keyout", "api.key", "-out", "api.crt"]
    run(*new, *signed, *names, stderr=subprocess.DEVNULL)
    with open("tokens.csv", "w") as tokens:
        tokens.write(f"{TOKEN},admin,1,system:masters\n")

    os.environ["KUBECONFIG"] = os.path.abspath("kubeconfig")
    server = [f"--server=https://{ADDRESS}", "--certificate-authority=api-ca.crt", "--embed-certs"]
    run("kubectl", "config", "set-cluster", "test", *server)
    run("kubectl", "config", "set-credentials", "admin", f"--token={TOKEN}")
    run("kubectl", "config", "set-context", "test", "--cluster=test", "--user=admin", "--namespace=weft")
    run("kubectl", "config", "use-context", "test")

    start("etcd", "etcd", "--data-dir=etcd")
    api = f"""--etcd-servers=http://127.0.0.1:2379 --secure-port=443 --advertise-address={ADDRESS}
        --tls-cert-file=api.crt --tls-private-key-file=api.key --token-auth-file=tokens.csv --authorization-mode=RBAC
        --service-account-issuer={ISSUER} --service-account-key-file=api-ca.key
        --service-account-signing-key-file=api-ca.key --service-cluster-ip-range=10.96.0.0/24
        --endpoint-reconciler-type=none --kubelet-preferred-address-types=InternalIP
        --disable-admission-plugins=TaintNodesByCondition"""
    start("api", "kube-apiserver", *api.split())
    wait_for("the API server", lambda: run("kubectl", "get", "--raw=/readyz", stderr=subprocess.DEVNULL))

    common = ["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0"]
    controllers = [
        "--root-ca-file=api-ca.crt",
        "--service-account-private-key-file=api-ca.key",
        "--node-monitor-grace-period=20m",
    ]
    start("controllers", "kube-controller-manager", *common, *controllers)
    start("scheduler", "kube-scheduler", *common)
    threading.Thread(target=serve_names, daemon=True).start()


def addresses():
    """There is no kube-proxy, so the name of any service leads to its ready pods."""
    found = {"kubernetes.default": [ADDRESS]}
    for part in get("/apis/discovery.k8s.io/v1/endpointslices")["items"]:
        service = f"{part['metadata']['labels']['kubernetes.io/service-name']}.{part['metadata']['namespace']}"
        for endpoint in part["endpoints"] or []:
            if endpoint["conditions"]["ready"]:
                for name in service, f"{endpoint.get('hostname')}.{service}":
                    found.setdefault(name, []).extend(endpoint["addresses"])
    return {f"{name}.svc.cluster.local": ips for name, ips in found.items()}


def serve_names():
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind((ADDRESS, 53))
    known, fetched = {}, 0
    while True:
        query, peer = server.recvfrom(512)
        if time.monotonic() > fetched + 1:
            try:
                known = addresses()
            except OSError:
                pass
            fetched = time.monotonic()

        labels, at = [], 12
        while query[at]:
            labels.append(query[at + 1 : at + 1 + query[at]].decode())
            at += query[at] + 1
        ips = known.get(".".join(labels).lower())

        is_for_ipv4 = query[at + 1 : at + 3] == b"\0\1"
        records = [struct.pack(">HHHIH", 0xC00C, 1, 1, 1, 4) + socket.inet_aton(ip) for ip in ips or [] if is_for_ipv4]
        header = query[:2] + struct.pack(">HHHHH", 0x8580 if ips else 0x8583, 1, len(records), 0, 0)
        server.sendto(header + query[12 : at + 5] + b"".join(records), peer)
