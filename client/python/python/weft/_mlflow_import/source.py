"""The old server, through MLflow's client, which knows its database and artifact stores. It is only read."""

import hashlib
import posixpath
import re
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import mlflow
from mlflow.exceptions import MlflowException
from mlflow.store.artifact.artifact_repository_registry import get_artifact_repository
from mlflow.utils.credentials import read_mlflow_creds

from .records import digest
from .report import Fatal, without_login


class Source:
    def __init__(self, uri: str, weft_settings: dict[str, str]) -> None:
        if int(mlflow.__version__.split(".")[0]) < 3:
            raise Fatal("MLflow 2's client cannot see logged models: run `pip install 'mlflow>=3'`")

        address = without_login(uri).rstrip("/")
        if address == without_login(weft_settings["URI"]).rstrip("/"):
            raise Fatal("OLD_URI and MLFLOW_TRACKING_URI name the same server")
        password = read_mlflow_creds().password
        secrets = [weft_settings.get(name, "").rpartition(":")[2] for name in ("PASSWORD", "TOKEN")]
        if password and password in [*secrets, unquote(urlsplit(weft_settings["URI"]).password or "")]:
            raise Fatal("the old server would get Weft's key: take it out of ~/.mlflow/credentials and OLD_MLFLOW_*")

        # MLflow would create an empty store, whose import succeeds.
        parts = urlsplit(uri)
        local = {"sqlite": parts.path[1:], "file": unquote(parts.path), "": uri}.get(parts.scheme)
        if local is not None and uri != "databricks" and not Path(local).exists():
            raise Fatal(f"{local} does not exist")

        mlflow.set_tracking_uri(uri)
        mlflow.set_registry_uri(uri)
        self.client = mlflow.MlflowClient()
        self.label = digest(address)

    def logged_models(self, experiment: str, query: str | None = None) -> list[Any]:
        try:
            return list(pages(self.client.search_logged_models, [experiment], query))
        except MlflowException as error:
            # MLflow 2's server has none.
            if error.error_code != "ENDPOINT_NOT_FOUND":
                raise
            return []

    def model_named(self, run: str, name: str) -> Any:
        """The run's newest logged model of that name, if it has one."""
        models = self.logged_models(self.client.get_run(run).info.experiment_id, f"source_run_id = '{run}'")
        return next((model for model in models if model.name == name), None)

    def version_files(self, uri: str) -> tuple[str, "Files"]:
        """`runs:/RUN/NAME` means the run's files there, overlaid by its newest logged model of that name."""
        if match := re.fullmatch(r"runs:/(\w+)/([^/]+)(.*)", uri.rstrip("/")):
            run, name, rest = match.groups()
            if model := self.model_named(run, name):
                location = f"{model.artifact_location}{rest}"
                files = Files.of_version(location)
                artifacts = self.client.get_run(run).info.artifact_uri
                if get_artifact_repository(artifacts).list_artifacts(name):
                    files.add_missing(Files.of_version(f"{artifacts}/{name}{rest}"))
                return location, files
        return uri, Files.of_version(uri)


class Files:
    """A tree of artifacts. One file at a time is on the local disk."""

    def __init__(self, uri: str) -> None:
        self.store = get_artifact_repository(uri)
        self.sizes = dict(self.walk(None))
        self.elsewhere: dict[str, Any] = {}

    @classmethod
    def of_version(cls, uri: str) -> "Files":
        """A version may also be a single file, which lists as an empty directory."""
        files = cls(uri)
        parent, name = posixpath.split(uri.rstrip("/"))
        if not files.sizes and urlsplit(parent).path.strip("/"):
            files.store = get_artifact_repository(parent)
            entries = files.store.list_artifacts(None)
            files.sizes = {each.path: each.file_size for each in entries if each.path == name and not each.is_dir}
        return files

    def add_missing(self, other: "Files") -> None:
        self.elsewhere = {name: other.store for name in other.sizes.keys() - self.sizes.keys()}
        self.sizes = other.sizes | self.sizes

    def walk(self, directory: str | None) -> Iterator[tuple[str, int]]:
        for entry in self.store.list_artifacts(directory):
            if not entry.is_dir:
                yield entry.path, entry.file_size
            elif entry.path not in (".", directory):
                yield from self.walk(entry.path)

    def read(self, name: str, use: Callable[[Path], None] = lambda _: None) -> str:
        """Returns the file's SHA-256."""
        with tempfile.TemporaryDirectory() as directory:
            file = Path(self.elsewhere.get(name, self.store).download_artifacts(name, directory))
            use(file)
            with file.open("rb") as data:
                return hashlib.file_digest(data, "sha256").hexdigest()

    def hashes(self) -> dict[str, str]:
        return {name: self.read(name) for name in self.sizes}


def pages(search: Callable[..., Any], *args: Any, **options: Any) -> Iterator[Any]:
    token = None
    while True:
        page = search(*args, page_token=token, **options)
        yield from page
        if not (token := page.token):
            return
