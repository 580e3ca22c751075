"""`browser.rs` starts a cluster. The fixtures add a console, users and a browser."""

import base64
import json
import os
import shutil
import subprocess
import urllib.request

import pytest
from playwright.sync_api import expect, sync_playwright

expect.set_options(timeout=60_000)

OFFLINE = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]
# Emulating a graphics card would take a third of these tests' processor time.
NO_GPU = ["--disable-gpu", "--disable-software-rasterizer"]


def sh(script, **variables):
    command = ["bash", "-euo", "pipefail", "-c", script]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, env=os.environ | variables).stdout


class Server:
    def __init__(self, *args):
        self.process = subprocess.Popen(["weft", *args], stdout=subprocess.PIPE, text=True)
        self.url = self.process.stdout.readline().split()[-1]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()


@pytest.fixture(scope="session")
def gateway():
    with Server("gateway", "--ui", ":0", "--api", ":0") as server:
        yield server


@pytest.fixture(scope="session")
def console(gateway):
    return gateway.url


@pytest.fixture(scope="session")
def api(gateway):
    return gateway.process.stdout.readline().split()[-1].rstrip("/")


@pytest.fixture(scope="session")
def browser():
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=shutil.which("chromium"), args=OFFLINE + NO_GPU)


def new_key(user):
    return json.loads(sh("weft key create --json --user $U", U=user))


class Mlflow:
    """Logs runs as the administrator."""

    def __init__(self, api):
        key = new_key("admin")
        self.key_id = key["access_key"]
        self.api = f"{api}/mlflow/api/2.0"
        self.authorization = "Basic " + base64.b64encode(f"{key['access_key']}:{key['secret_key']}".encode()).decode()

    def send(self, method, path, data):
        headers = {"Authorization": self.authorization, "Content-Type": "application/json"}
        request = urllib.request.Request(f"{self.api}/{path}", data, headers, method=method)
        with urllib.request.urlopen(request) as reply:
            return json.load(reply)

    def post(self, call, /, **fields):
        return self.send("POST", f"mlflow/{call}", json.dumps(fields).encode())

    def run(self, experiment, name, params, losses, tags=None):
        def pairs(values):
            return [{"key": key, "value": value} for key, value in (values or {}).items()]

        created = self.post("runs/create", experiment_id=experiment, run_name=name, start_time=1, tags=pairs(tags))
        run = created["run"]["info"]["run_id"]
        metrics = [{"key": "loss", "value": loss, "timestamp": 1, "step": step} for step, loss in enumerate(losses)]
        self.post("runs/log-batch", run_id=run, params=pairs(params), metrics=metrics)
        self.post("runs/update", run_id=run, status="FINISHED", end_time=2)
        return run


@pytest.fixture(scope="session")
def mlflow(api):
    return Mlflow(api)


@pytest.fixture
def sign_in(browser, console):
    """Opens a page as a user, in a context of its own. The test fails if the browser reports an error."""
    contexts, errors = [], []

    def note(message):
        # The browser also reports a page that is itself a refusal.
        if message.type == "error" and not message.text.startswith("Failed to load resource: the server responded"):
            errors.append(message.text)

    def check(response):
        if response.status >= 400 and not response.request.is_navigation_request():
            errors.append(response.url)

    def open_page(user, key=None, **options):
        key = key or new_key(user)
        contexts.append(browser.new_context(base_url=console, **options))
        page = contexts[-1].new_page()
        page.set_default_timeout(60_000)
        page.on("console", note)
        page.on("response", check)
        page.on("pageerror", errors.append)
        page.on("request", lambda request: request.url.startswith(console) or errors.append(request.url))
        page.goto("/")
        page.get_by_label("Access key").fill(key["access_key"])
        page.get_by_label("Secret").fill(key["secret_key"])
        page.keyboard.press("Enter")
        page.wait_for_url(console + "/")
        return page

    yield open_page
    for context in contexts:
        context.close()
    assert errors == []
