"""`mlflow.rs` and `hub.rs` start a cluster. The tests start their gateways.

With `SERVER=stock`, the fixture `server` is MLflow's own, so that the same tests show how Weft must behave.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
import uuid

import pytest

os.environ.update(
    MLFLOW_DISABLE_TELEMETRY="true",
    MLFLOW_MODEL_CATALOG_URI="",
    MLFLOW_ENABLE_ARTIFACTS_PROGRESS_BAR="false",
    MLFLOW_HTTP_REQUEST_MAX_RETRIES="0",
    NO_PROXY="127.0.0.1,localhost",
)


def weft(*args, **options):
    return subprocess.run(["weft", *map(str, args)], check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def new_key(*args, **options):
    return json.loads(weft("key", "create", "--json", *args, **options))


def unique():
    return "n" + uuid.uuid4().hex[:12]


def wait_until(condition, seconds=60):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


class Running:
    """Stops its `process` at the end of a `with`."""

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self.process.poll() is None:
            self.process.terminate()
            assert self.process.wait(60) == 0


class Gateway(Running):
    def __init__(self, *args):
        self.process = subprocess.Popen(["weft", "gateway", "--api", ":0", *args], stdout=subprocess.PIPE, text=True)
        self.url = self.process.stdout.readline().split()[-1]

    def mlflow(self, key):
        return Server(f"{self.url}/mlflow", (key["access_key"], key["secret_key"]))


class Server:
    """An MLflow server, as one user."""

    def __init__(self, uri, auth=("", "")):
        self.uri = uri
        self.auth = auth
        self.env = {
            "MLFLOW_TRACKING_URI": uri,
            "MLFLOW_TRACKING_USERNAME": auth[0],
            "MLFLOW_TRACKING_PASSWORD": auth[1],
        }

    def use(self):
        """Points MLflow to this server. The login is global, so clients from earlier calls change their user too."""
        import mlflow

        os.environ.update(self.env)
        mlflow.set_tracking_uri(self.uri)
        mlflow.set_registry_uri(self.uri)
        return mlflow.MlflowClient()

    def request(self, method, call, **options):
        import requests

        return requests.request(method, f"{self.uri}/api/2.0/mlflow/{call}", auth=self.auth, timeout=60, **options)

    def post(self, call, **body):
        reply = self.request("POST", call, json=body)
        assert reply.ok, reply.text
        return reply.json()


@contextlib.contextmanager
def stock_server(directory):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]

    command = [sys.executable, "-m", "mlflow", "server", "--host=127.0.0.1", f"--port={port}", "--workers=1"]
    command += [f"--backend-store-uri=sqlite:///{directory}/mlflow.db", f"--artifacts-destination={directory}/files"]
    env = {name: value for name, value in os.environ.items() if not name.startswith("MLFLOW_TRACKING")}
    env["MLFLOW_SERVER_ENABLE_JOB_EXECUTION"] = "false"
    process = subprocess.Popen(command, cwd=directory, env=env, stdout=subprocess.DEVNULL, start_new_session=True)

    def listens():
        assert process.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    try:
        wait_until(listens, 180)
        yield Server(f"http://127.0.0.1:{port}")
    finally:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@contextlib.contextmanager
def refused(*codes):
    from mlflow.exceptions import MlflowException

    with pytest.raises(MlflowException) as caught:
        yield
    assert caught.value.error_code in codes, caught.value


def pages(search, *args, **options):
    """All results of a search, in pages of two."""
    found, token = [], None
    while True:
        page = search(*args, max_results=2, page_token=token, **options)
        assert len(page) <= 2
        found += page
        if not (token := page.token):
            return found


def governed_inputs():
    """The name of a new strict policy, and inputs under it."""
    from mlflow.entities import Dataset, DatasetInput

    weft("mkdir", data := f"/{unique()}")
    weft("policy", "create", policy := unique(), "--read", "u:admin", "--write", "u:admin", "--strict")
    weft("policy", "attach", policy, data, "--orphans", "skip")
    return policy, [DatasetInput(Dataset("rows", "d1", "s3", json.dumps({"uri": f"s3:/{data}/*.csv"})))]


def needs_mlflow_3():
    """Skips the rest of a test under MLflow 2."""
    pytest.importorskip("mlflow", minversion="3")


def read(uri):
    from mlflow.artifacts import load_text

    return load_text(uri)


@pytest.fixture(scope="session")
def key():
    return new_key()


@pytest.fixture(scope="session")
def gateway():
    with Gateway() as started:
        yield started


@pytest.fixture(scope="session")
def ours(gateway, key):
    return gateway.mlflow(key)


@pytest.fixture(scope="module")
def ada(gateway, tmp_path_factory):
    """A user with our uid, so that only policies tell us apart."""
    name = unique()
    credential = tmp_path_factory.mktemp("ada") / "credential"
    weft("user", "add", name, "--uids", os.getuid(), "--gids", os.getgid(), "--out", credential)
    return gateway.mlflow(new_key("--user", name))


@pytest.fixture(scope="session")
def stock(tmp_path_factory):
    with stock_server(tmp_path_factory.mktemp("stock")) as started:
        yield started


@pytest.fixture(scope="session")
def server(request):
    return request.getfixturevalue(os.environ.get("SERVER", "ours"))


@pytest.fixture
def client(server):
    return server.use()


@pytest.fixture
def experiment(client):
    return client.create_experiment(unique())


@pytest.fixture
def run(client, experiment):
    return client.create_run(experiment).info.run_id


@pytest.fixture
def source(client, run):
    """The URI of a run's directory with the file `weights`."""
    client.log_text(run, "first", "model/weights")
    return f"runs:/{run}/model"


@pytest.fixture
def name(client):
    """A registered model without versions."""
    return client.create_registered_model(unique()).name
