"""Jobs exchange the tokens of a mock issuer. `clients/unattended.rs` starts the cluster."""

import base64
import json
import os
import subprocess
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import boto3
import botocore.config
import botocore.exceptions
import pytest

os.environ.update(AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull, NO_PROXY="127.0.0.1,localhost")
ROLE = "arn:aws:iam::000000000000:role/trainer"
SUBJECT = "system:serviceaccount:ml:trainer"
LIFETIME_S = 12


def weft(*args, **options):
    return subprocess.run(["weft", *map(str, args)], check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class Issuer(BaseHTTPRequestHandler):
    """Has only what the discovery of a Kubernetes API server has."""

    def do_GET(self):
        url = self.server.url
        body = {"keys": [self.server.jwk]} if self.path == "/keys" else {"issuer": url, "jwks_uri": f"{url}/keys"}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


@pytest.fixture(scope="module")
def issuer(tmp_path_factory):
    keys = tmp_path_factory.mktemp("keys")
    for name in "own", "other":
        subprocess.run(["openssl", "genrsa", "-out", keys / name, "2048"], check=True)
    modulus = subprocess.check_output(["openssl", "rsa", "-in", keys / "own", "-noout", "-modulus"], text=True)

    server = ThreadingHTTPServer(("127.0.0.1", 0), Issuer)
    server.url = f"http://127.0.0.1:{server.server_port}"
    server.jwk = {"kty": "RSA", "kid": "k", "e": "AQAB", "n": encode(bytes.fromhex(modulus.split("=")[1]))}

    def token(key="own", typ="JWT", **changes):
        now = int(time.time())
        claims = {"iss": server.url, "aud": ["api", "weft"], "sub": SUBJECT, "iat": now, "exp": now + 600} | changes
        header = {"alg": "RS256", "kid": "k", "typ": typ}
        signed = ".".join(encode(json.dumps(part).encode()) for part in (header, claims))
        signature = subprocess.check_output(["openssl", "sha256", "-sign", keys / key], input=signed.encode())
        return f"{signed}.{encode(signature)}"

    server.token = token
    threading.Thread(target=server.serve_forever, daemon=True).start()
    yield server
    server.shutdown()


@pytest.fixture(scope="module")
def gateway():
    weft("volume", "create", "data")
    weft("put", "-", "/data/file", input="rows")
    weft("policy", "create", "risk", "--read", "g:risk | r:admin", "--write", "r:admin")
    weft("policy", "attach", "risk", "/data")
    weft("user", "add", "trainer", "--service-of", "risk", "--out", "-")
    weft("user", "add", "gateway", "--role", "gateway", "--out", "gateway.credential")

    command = f"weft gateway --credential gateway.credential --s3 :0 --ui :0 --job-lifetime {LIFETIME_S}"
    with subprocess.Popen(command.split(), stdout=subprocess.PIPE, text=True) as process:
        yield {name: process.stdout.readline().split()[-1] for name in ("s3", "ui")}
        process.terminate()


@pytest.fixture
def binding(issuer, gateway):
    binding = ["trainer", "--issuer", issuer.url, "--audience", "weft", "--subject", SUBJECT]
    weft("user", "bind", *binding)
    return binding


def client(service, gateway, **more):
    config = botocore.config.Config(retries={"total_max_attempts": 1})
    return boto3.Session().client(service, endpoint_url=gateway["s3"], region_name="us-east-1", config=config, **more)


def assume(sts, token, role=ROLE):
    return sts.assume_role_with_web_identity(RoleArn=role, RoleSessionName="run-1", WebIdentityToken=token)[
        "Credentials"
    ]


def sts_client(gateway):
    return client("sts", gateway, aws_access_key_id="unused", aws_secret_access_key="unused")


def test_an_unchanged_client_and_a_login_outlast_their_first_secrets(issuer, gateway, binding, tmp_path, monkeypatch):
    token = tmp_path / "token"
    token.write_text(issuer.token(exp=int(time.time()) + LIFETIME_S) + "\n")
    monkeypatch.setenv("AWS_ROLE_ARN", ROLE)
    monkeypatch.setenv("AWS_WEB_IDENTITY_TOKEN_FILE", str(token))
    monkeypatch.setenv("AWS_ENDPOINT_URL", gateway["s3"])
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    s3 = client("s3", gateway)
    job = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}

    weft("login", gateway["ui"], "--token-file", token, env=job)
    token.write_text(issuer.token(typ="at+jwt", run_id="run-7"))
    large = os.urandom(16 << 20)
    weft("put", "-", "/data/large", input=large.hex())
    first = assume(sts_client(gateway), issuer.token())
    fixed = client(
        "s3", gateway, aws_access_key_id=first["AccessKeyId"], aws_secret_access_key=first["SecretAccessKey"]
    )
    download = fixed.get_object(Bucket="data", Key="large")["Body"]
    try:
        while time.time() < first["Expiration"].timestamp() + 4:
            assert s3.get_object(Bucket="data", Key="file")["Body"].read() == b"rows"
            assert weft("cat", "/data/file", env=job) == "rows"
            time.sleep(1)

        # An expired key finishes its transfers, and begins none.
        assert download.read().decode() == large.hex()
        with pytest.raises(botocore.exceptions.ClientError, match="InvalidAccessKeyId"):
            fixed.get_object(Bucket="data", Key="file")

        # A second job in the same home directory displaces no login.
        (tmp_path / "second").write_text(issuer.token())
        second = ["login", gateway["ui"], "--token-file", tmp_path / "second"]
        with pytest.raises(subprocess.CalledProcessError):
            weft(*second, env=job)
        assert "WEFT_CONTEXT=second" in weft(*second, "--context", "second", env=job)
        weft("logout", "--context", "second", env=job)

        # A token gives no lasting secret.
        for lifetime in [], ["--for", "1h"]:
            made = json.loads(weft("key", "create", *lifetime, "--json", env=job))
            assert made["expires_at"] <= time.time() + LIFETIME_S
    finally:
        weft("logout", env=job)

    with pytest.raises(botocore.exceptions.ClientError, match="AccessDenied"):
        s3.put_object(Bucket="data", Key="new", Body=b"")
    trail = weft("audit", "--user", "trainer", "--json")
    assert "job-signed-in" in trail and SUBJECT in trail and "run-7" in trail


@pytest.mark.parametrize(
    "changes, cause",
    [
        ({"iss": "http://127.0.0.1:1"}, "no service user is bound"),
        ({"aud": "api"}, "no service user is bound"),
        ({"sub": SUBJECT + "2"}, "no service user is bound"),
        ({"key": "other"}, "Signature"),
        ({"exp": 1_700_000_000}, "expired"),
        ({"nbf": 4_000_000_000}, "not valid yet"),
    ],
)
def test_a_wrong_token_is_refused(issuer, gateway, binding, tmp_path, changes, cause):
    token = issuer.token(**changes)
    with pytest.raises(botocore.exceptions.ClientError, match=cause):
        assume(sts_client(gateway), token)

    (tmp_path / "token").write_text(token)
    login = ["weft", "login", gateway["ui"], "--token-file", tmp_path / "token"]
    result = subprocess.run(
        login, env={"PATH": os.environ["PATH"], "HOME": str(tmp_path)}, capture_output=True, text=True
    )
    assert result.returncode == 1 and cause in result.stderr
    assert "job-refused" in weft("audit")


def test_a_url_that_a_job_has_presigned_works(issuer, gateway, binding):
    key = assume(sts_client(gateway), issuer.token())
    secrets = {"aws_secret_access_key": key["SecretAccessKey"], "aws_session_token": key["SessionToken"]}
    s3 = client("s3", gateway, aws_access_key_id=key["AccessKeyId"], **secrets)
    url = s3.generate_presigned_url("get_object", {"Bucket": "data", "Key": "file"})
    assert "AWSAccessKeyId" in url and urllib.request.urlopen(url).read() == b"rows"


def test_a_revoked_key_does_not_come_back(issuer, gateway, binding):
    sts = sts_client(gateway)
    revoked = assume(sts, issuer.token())["AccessKeyId"]
    weft("key", "revoke", revoked)
    assert assume(sts, issuer.token())["AccessKeyId"] != revoked


def test_many_pods_share_keys_that_end_with_the_binding(issuer, gateway, binding, tmp_path):
    sts = sts_client(gateway)
    token = issuer.token()
    with pytest.raises(botocore.exceptions.ClientError, match="bound to user trainer"):
        assume(sts, token, "arn:aws:iam::000000000000:role/admin")

    with ThreadPoolExecutor(16) as pool:
        keys = list(pool.map(lambda _: assume(sts, token), range(48)))
    assert len({key["AccessKeyId"] for key in keys}) == len({key["Expiration"] for key in keys})

    job = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}
    (tmp_path / "token").write_text(token)
    weft("login", gateway["ui"], "--token-file", tmp_path / "token", env=job)
    try:
        made = json.loads(weft("key", "create", "--json", env=job))["access_key"]
    finally:
        weft("logout", env=job)
    given = json.loads(weft("key", "create", "--user", "trainer", "--json"))["access_key"]

    key = assume(sts, token)
    weft("user", "unbind", *binding)
    left = weft("key", "list", "--json")
    assert given in left and made not in left
    assert json.loads(weft("user", "bindings", "--json")) == []
    with pytest.raises(botocore.exceptions.ClientError, match="no service user is bound"):
        assume(sts, token)

    # Binding the job again does not bring its key back.
    weft("user", "bind", *binding)
    assert assume(sts, token)["AccessKeyId"] != key["AccessKeyId"]
    time.sleep(3.5)
    s3 = client("s3", gateway, aws_access_key_id=key["AccessKeyId"], aws_secret_access_key=key["SecretAccessKey"])
    with pytest.raises(botocore.exceptions.ClientError, match="InvalidAccessKeyId"):
        s3.get_object(Bucket="data", Key="file")


def wait_for(condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.3)


def succeeds(*args, **options):
    return subprocess.run(["weft", *map(str, args)], capture_output=True, **options).returncode == 0


def test_a_gateway_and_a_login_follow_a_new_ca(issuer, binding, tmp_path):
    """The last test: it shuts out the credentials of the others."""
    credential = tmp_path / "gateway"
    weft("user", "add", "second", "--role", "gateway", "--out", credential)
    weft("user", "add", "old", "--out", tmp_path / "old")
    (tmp_path / "token").write_text(issuer.token())
    job = {"PATH": os.environ["PATH"], "HOME": str(tmp_path)}

    command = ["weft", "gateway", "--credential", credential, "--s3", ":0", "--ui", ":0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            urls = {name: process.stdout.readline().split()[-1] for name in ("s3", "ui")}
            weft("login", urls["ui"], "--token-file", tmp_path / "token", env=job)
            key = assume(sts_client(urls), issuer.token())
            s3 = client("s3", urls, aws_access_key_id=key["AccessKeyId"], aws_secret_access_key=key["SecretAccessKey"])
            s3.head_object(Bucket="data", Key="file")
            first = credential.read_bytes()
            weft("cluster", "rotate", "--ca")
            weft("user", "renew", "admin", "--out", os.environ["WEFT_CREDENTIAL"], "--replace")
            wait_for(lambda: credential.read_bytes() != first)

            wait_for(lambda: succeeds("cluster", "rotate", "--drop"))
            wait_for(lambda: not succeeds("ls", "/", "--credential", tmp_path / "old"))
            wait_for(lambda: succeeds("cat", "/data/file", env=job))
            weft("put", "-", "/data/later", input="more rows")
            assert s3.get_object(Bucket="data", Key="later")["Body"].read() == b"more rows"
        finally:
            succeeds("logout", env=job)
            process.terminate()
