"""Weft's REST API."""

import hashlib
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import requests

from .report import Fatal

ATTEMPTS = 6
# To connect, and between two bytes. Registering a version copies its files before the reply.
TIMEOUTS_S = (30, 3600)
ARTIFACTS = "mlflow-artifacts/artifacts"


class Refused(Exception):
    def __init__(self, reply: Any) -> None:
        body = reply.json() if "json" in reply.headers.get("Content-Type", "") else {}
        super().__init__(body.get("message", f"the gateway answered with HTTP {reply.status_code}"))
        self.code = body.get("error_code")


class Destination:
    def __init__(self, settings: dict[str, str]) -> None:
        if not settings.get("URI", "").startswith(("http://", "https://")):
            raise Fatal("set MLFLOW_TRACKING_URI to the gateway's URL, which ends in /mlflow")

        self.url = settings["URI"].rstrip("/") + "/api/2.0"
        self.verify = settings.get("SERVER_CERT_PATH") or True
        self.keeps_ids = False
        self.keeps_times = False
        self.session = requests.Session()
        # The gateway then keeps an author's name that equals the key's id.
        self.session.params = {"import": "true"}
        self.session.cert = settings.get("CLIENT_CERT_PATH")
        if settings.get("USERNAME"):
            self.session.auth = (settings["USERNAME"], settings.get("PASSWORD", ""))
        elif "TOKEN" in settings:
            self.session.headers["Authorization"] = f"Bearer {settings['TOKEN']}"

    def begin(self) -> str | None:
        """The reason, if ids cannot be kept."""
        try:
            self.call("POST", "imports/begin")
        except Refused as error:
            if error.code not in ("ENDPOINT_NOT_FOUND", "PERMISSION_DENIED"):
                raise
            self.keeps_times = error.code == "PERMISSION_DENIED"
            return str(error) if self.keeps_times else "the gateway is too old to keep ids and times"

        self.keeps_ids = self.keeps_times = True
        return None

    def send(self, method: str, path: str, **options: Any) -> Any:
        for attempt in range(ATTEMPTS):
            time.sleep(2**attempt // 2)
            if "data" in options:
                options["data"].seek(0)
            try:
                url = f"{self.url}/{path}"
                reply = self.session.request(method, url, verify=self.verify, timeout=TIMEOUTS_S, **options)
            except requests.RequestException as error:
                why = str(error)
                continue

            if reply.ok:
                return reply
            why = str(Refused(reply))
            if reply.status_code in (401, 507):
                break
            if reply.status_code not in (429, 502, 503, 504):
                raise Refused(reply)
        raise Fatal(f"a request to Weft failed: {why}")

    def call(self, method: str, path: str, /, **fields: Any) -> Any:
        given = {name: value for name, value in fields.items() if value is not None}
        return self.send(method, f"mlflow/{path}", **{"params" if method == "GET" else "json": given}).json()

    def create(self, path: str, key: str | None = None, /, **fields: Any) -> Any:
        """With the same key, a request that outlives a killed import is not carried out twice."""
        return self.call("POST", f"{path}?idempotency_key={quote(key or uuid.uuid4().hex, safe='')}", **fields)

    def find(self, path: str, result: str, /, **fields: Any) -> Any:
        try:
            return self.call("GET", path, **fields)[result]
        except Refused as error:
            if error.code != "RESOURCE_DOES_NOT_EXIST":
                raise
            return None

    def has_experiment(self, number: str) -> bool:
        try:
            return number.isdigit() and bool(self.find("experiments/get", "experiment", experiment_id=number))
        except Refused as error:
            if error.code != "PERMISSION_DENIED":
                raise
            return True

    def search(self, method: str, path: str, result: str, **fields: Any) -> Iterator[Any]:
        token = None
        while True:
            page = self.call(method, path, page_token=token, **fields)
            yield from page.get(result, [])
            if not (token := page.get("next_page_token")):
                return

    def upload(self, uri: str, name: str, file: Path) -> None:
        with file.open("rb") as data:
            self.send("PUT", ARTIFACTS + quote(f"{path_of(uri)}/{name}"), data=data)

    def names(self, uri: str, below: str = "") -> Iterator[str]:
        for entry in self.send("GET", ARTIFACTS, params={"path": f"{path_of(uri)}/{below}"}).json()["files"]:
            name = below + entry["path"]
            yield from self.names(uri, f"{name}/") if entry["is_dir"] else [name]

    def hashes(self, uri: str) -> dict[str, str]:
        found = {}
        for name in self.names(uri):
            digest = hashlib.sha256()
            with self.send("GET", ARTIFACTS + quote(f"{path_of(uri)}/{name}"), stream=True) as reply:
                for chunk in reply.iter_content(1 << 20):
                    digest.update(chunk)
            found[name] = digest.hexdigest()
        return found


def path_of(uri: str) -> str:
    if not uri.startswith("mlflow-artifacts:"):
        raise ValueError(f"Weft's experiment of this name keeps its files at {uri}: rename it")
    return urlsplit(uri).path
