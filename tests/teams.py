"""Follows docs/guide/teams.md behind nginx, in a test cluster's shell: `teams.py ISSUER PORT...`, with eight ports.

The provider at ISSUER admits the person whose claims are in `person.json`. Only addresses and paths are substituted.
"""

import json
import os
import re
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

DOCS = Path(__file__).parent.parent / "docs"
HERE = Path.cwd()
ISSUER = sys.argv[1]
PUBLIC = dict(zip(["weft", "api", "s3", "churn"], sys.argv[2:6], strict=True))
PRIVATE = dict(zip(["7490", "7470", "7480", "8000"], sys.argv[6:], strict=True))
PATIENCE_S = 300

CERTIFICATES = """
new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc'
$new -subj /CN=ca -addext keyUsage=keyCertSign -keyout ca.key -out ca.pem
$new -subj /CN=proxy -CA ca.pem -CAkey ca.key -keyout key.pem -out chain.pem \
    -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE
"""
# The object exceeds nginx's default limit, and its signature covers the public host.
UPLOADS = """
eval "$(weft key create --for 1h --env)"
call() { curl -sS --fail-with-body -u "$HF_TOKEN" "$@"; }
seq 300000 > large
call --aws-sigv4 aws:amz:us-east-1:s3 -H x-amz-content-sha256:UNSIGNED-PAYLOAD \
    -T large https://s3.example.org/datasets/raw/large
weft cat /datasets/raw/large | cmp - large

hub=https://api.example.org/hub/api
weft stat /models/risk/m || call $hub/repos/create --json '{"organization": "risk", "name": "m", "private": true}'
for name in own more; do call $hub/repos/create --json '{"name": "'$name'", "private": true}'; done
call $hub/models/risk/m/commit/main --json '{"key": "header", "value": {"summary": "more"}}
{"key": "file", "value": {"path": "'$AWS_ACCESS_KEY_ID'", "encoding": "base64", "content": "eA=="}}'
"""


def local(text):
    text = re.sub(r":(7490|7470|7480|8000)\b", lambda found: f":{PRIVATE[found[1]]}", text)
    for host, port in PUBLIC.items():
        text = re.sub(rf"listen 443 ssl;(?=\s+server_name {host}\.)", f"listen 127.0.0.1:{port} ssl;", text)
        text = text.replace(f"https://{host}.example.org", f"https://127.0.0.1:{port}")
    text = text.replace("https://id.example.org", ISSUER).replace("/etc/weft", str(HERE))

    assert not re.search(r"(://|^\s*listen )(?!127\.0\.0\.1:)", text, re.M), f"an address is not local:\n{text}"
    return text


def blocks(page, language):
    return [local(block) for block in re.findall(rf"```{language}\n(.*?)```", (DOCS / page).read_text(), re.S)]


def run(who, script):
    env = os.environ | dict.fromkeys(["SSL_CERT_FILE", "CURL_CA_BUNDLE", "REQUESTS_CA_BUNDLE"], str(HERE / "ca.pem"))
    if who != "admin":
        env["XDG_CONFIG_HOME"] = str(HERE / who)
        env.pop("WEFT_CREDENTIAL", None)
    if who not in ["admin", "pipeline"]:
        del env["WEFT_CONNECT"]
        Path("person.json").write_text(json.dumps({"sub": who, "preferred_username": who, "groups": ["Risk"]}))

    command = ["bash", "-euo", "pipefail", "-c", script]
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=PATIENCE_S)


def succeed(who, script):
    done = run(who, script)
    assert done.returncode == 0, f"{script}\n{done.stdout}\n{done.stderr}"
    return done.stdout


def start(servers, command, probe):
    server = servers.enter_context(subprocess.Popen(["bash", "-c", f"exec {command} >&2"]))
    servers.callback(server.terminate)

    deadline = time.monotonic() + PATIENCE_S
    while run("admin", local(probe)).returncode != 0:
        assert server.poll() is None and time.monotonic() < deadline, f"it did not start: {command}"
        time.sleep(0.1)


def start_nginx(servers):
    succeed("admin", CERTIFICATES)
    lines = ["daemon off; master_process off; pid nginx.pid; error_log stderr; events {}", "http { access_log off;"]
    lines += [f"{kind}_temp_path temporary;" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]]
    lines += [*blocks("operating/listeners.md", "nginx"), *blocks("guide/teams.md", "nginx"), "}"]
    Path("nginx.conf").write_text("\n".join(lines))
    start(servers, 'nginx -e stderr -p "$PWD" -c nginx.conf', "curl https://weft.example.org")


def follow_guide(servers):
    """Returns the output of the last block."""
    Path("gateway.toml").write_text(*blocks("guide/teams.md", "toml"))
    Path("train.py").write_text(*blocks("guide/teams.md", "python"))

    hosts = iter(["weft", "churn"])
    for block in blocks("guide/teams.md", "sh"):
        assert not re.search("mount|uid|gid|chmod|setfacl|--mode|mkdir", block), block
        lines = block.replace("\\\n", "").splitlines()
        server = lines.pop().removesuffix("&") if lines[-1].endswith("&") else None

        output = succeed(re.match(r"# (\w+)", block)[1], "\n".join(lines))
        if server:
            start(servers, server, f"curl --fail https://{next(hosts)}.example.org/.weft/health")
    return output


with ExitStack() as servers:
    start_nginx(servers)
    assert json.loads(follow_guide(servers)) == {"threshold": 0.7}

    history = succeed("cleo", "weft model history /models/churn")
    assert all(author in history for author in ["ada", "ben", "cleo", "nightly"]), history
    assert run("ada", "weft ls /models").returncode != 0
    assert "401" in run("admin", local("curl --fail https://churn.example.org/model.json")).stderr

    for person in ["ben", "cleo"]:
        succeed(person, local(UPLOADS))
    succeed("ben", "weft model show /models/risk/m@2")
    assert "not in the catalog" in run("ben", "weft catalog show /models/risk/m").stderr
    for name in ["own", "more"]:
        assert "permission denied" in run("ben", f"weft ls /models/cleo/{name}").stderr
