"""Copies the experiments, runs and models of an MLflow server to Weft.

    export MLFLOW_TRACKING_URI=https://GATEWAY/mlflow MLFLOW_TRACKING_USERNAME=KEY MLFLOW_TRACKING_PASSWORD=SECRET
    python import_mlflow.py https://USER:PASSWORD@OLD_SERVER

Stop all writes to the old server first. After an interruption, run it again: it continues, and copies nothing twice.
Names and version numbers stay. Runs and logged models get new ids, and keep the old one in the tag `import.id`.
Deleted experiments and runs, traces and prompts are left out. Only runs keep their creation time.
"""

import argparse
import json
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

import mlflow
import requests
from mlflow.utils.proto_json_utils import message_to_json

ID_TAG = "import.id"
COMPLETE_TAG = "import.complete"
PLACEHOLDER_TAG = "import.placeholder"
PARENT_TAG = "mlflow.parentRunId"
USER_TAG = "mlflow.user"
BATCH = 1000


class Destination:
    """Weft's REST API. MLflow's client has one login for all servers, so it is only used for the old one."""

    def __init__(self) -> None:
        # Taking the variables out of the environment keeps the key from the old server.
        names = [name for name in os.environ if name.startswith("MLFLOW_TRACKING_")]
        settings = {name.removeprefix("MLFLOW_TRACKING_"): os.environ.pop(name) for name in names}
        if "URI" not in settings:
            raise SystemExit("set MLFLOW_TRACKING_URI to the gateway's URL, which ends in /mlflow")

        self.url = settings["URI"].rstrip("/") + "/api/2.0"
        self.verify = settings.get("SERVER_CERT_PATH") or True
        self.session = requests.Session()
        if "USERNAME" in settings:
            self.session.auth = (settings["USERNAME"], settings["PASSWORD"])
        elif "TOKEN" in settings:
            self.session.headers["Authorization"] = f"Bearer {settings['TOKEN']}"

    def send(self, method: str, path: str, **options: Any) -> Any:
        reply = self.session.request(method, f"{self.url}/{path}", verify=self.verify, **options)
        if not reply.ok and reply.json().get("error_code") != "RESOURCE_ALREADY_EXISTS":
            raise SystemExit(f"{method} {path} failed: {reply.text}")
        return reply.json()

    def call(self, method: str, path: str, /, **fields: Any) -> Any:
        given = {name: value for name, value in fields.items() if value is not None}
        return self.send(method, f"mlflow/{path}", **{"params" if method == "GET" else "json": given})

    def search(self, method: str, path: str, result: str, **fields: Any) -> Iterator[Any]:
        token = None
        while True:
            page = self.call(method, path, page_token=token, **fields)
            yield from page.get(result, [])
            if not (token := page.get("next_page_token")):
                return

    def copy_files(self, old_uri: str, new_uri: str) -> None:
        with tempfile.TemporaryDirectory() as directory:
            top = Path(mlflow.artifacts.download_artifacts(old_uri, dst_path=directory))
            base = top.parent if top.is_file() else top
            for file in filter(Path.is_file, base.rglob("*")):
                path = f"{urlsplit(new_uri).path}/{quote(file.relative_to(base).as_posix())}"
                with file.open("rb") as data:
                    self.send("PUT", f"mlflow-artifacts/artifacts{path}", data=data)


class Importer:
    def __init__(self, old: Any, new: Destination) -> None:
        self.old = old
        self.new = new
        # By old id: the `info` of the copy of a run or logged model.
        self.copies: dict[str, Any] = {}
        # The new URI of each old one that has files.
        self.locations: dict[str, str] = {}
        self.complete: set[str] = set()

    def run(self) -> None:
        experiments = {each.experiment_id: self.copy_experiment(each) for each in pages(self.old.search_experiments)}

        # Runs and logged models refer to each other, also across experiments, so all get their ids first.
        for old_id, new_id in experiments.items():
            self.create_runs(old_id, new_id)
        model_metrics: dict[str, list[Any]] = {}
        for old_id, new_id in experiments.items():
            for metric in self.copy_logged_models(old_id, new_id):
                model_metrics.setdefault(metric.run_id, []).append(metric)

        for old_id in experiments:
            for run in pages(self.old.search_runs, [old_id]):
                if run.info.run_id not in self.complete:
                    self.fill_run(self.old.get_run(run.info.run_id), model_metrics.get(run.info.run_id, []))
        for model in pages(self.old.search_registered_models):
            self.copy_registered_model(self.old.get_registered_model(model.name))

    def new_id(self, old_id: str | None, field: str) -> str | None:
        return self.copies[old_id][field] if old_id in self.copies else None

    def experiment_named(self, name: str) -> str:
        self.new.call("POST", "experiments/create", name=name)
        return str(self.new.call("GET", "experiments/get-by-name", experiment_name=name)["experiment"]["experiment_id"])

    def copy_experiment(self, experiment: Any) -> str:
        new_id = self.experiment_named(experiment.name)
        for tag in pairs(experiment.tags):
            self.new.call("POST", "experiments/set-experiment-tag", experiment_id=new_id, **tag)
        return new_id

    def remember(self, info: Any, tags: list[Any]) -> None:
        values = {tag["key"]: tag.get("value", "") for tag in tags}
        if ID_TAG in values:
            self.copies[values[ID_TAG]] = info
            if COMPLETE_TAG in values:
                self.complete.add(values[ID_TAG])

    def create_runs(self, old_id: str, new_id: str) -> None:
        for copy in self.new.search("POST", "runs/search", "runs", experiment_ids=[new_id], run_view_type="ALL"):
            self.remember(copy["info"], copy["data"].get("tags", []))

        for run in pages(self.old.search_runs, [old_id]):
            info = run.info
            if info.run_id not in self.copies:
                fields = {"run_name": info.run_name, "user_id": info.user_id, "start_time": info.start_time}
                tags = pairs({ID_TAG: info.run_id})
                created = self.new.call("POST", "runs/create", experiment_id=new_id, tags=tags, **fields)
                self.copies[info.run_id] = created["run"]["info"]

            copy = self.copies[info.run_id]
            self.locations[info.artifact_uri] = copy["artifact_uri"]
            self.locations[f"runs:/{info.run_id}"] = f"runs:/{copy['run_id']}"

    def copy_logged_models(self, old_id: str, new_id: str) -> Iterator[Any]:
        """Yields the models' metrics, which can only be logged through a run."""
        for copy in self.new.search("POST", "logged-models/search", "models", experiment_ids=[new_id]):
            self.remember(copy["info"], copy["info"].get("tags", []))

        for model in pages(self.old.search_logged_models, [old_id]):
            if model.model_id not in self.copies:
                self.copies[model.model_id] = self.new.call(
                    "POST",
                    "logged-models",
                    experiment_id=new_id,
                    name=model.name,
                    model_type=model.model_type,
                    source_run_id=self.new_id(model.source_run_id, "run_id"),
                    params=pairs(model.params),
                    tags=pairs(model.tags | {ID_TAG: model.model_id}),
                )["model"]["info"]

            copy = self.copies[model.model_id]
            self.locations[model.artifact_location] = self.locations[model.model_uri] = f"models:/{copy['model_id']}"
            if model.model_id not in self.complete:
                path = f"logged-models/{copy['model_id']}"
                self.copy_artifacts(model.artifact_location, copy["artifact_uri"])
                if model.status != "PENDING":
                    self.new.call("PATCH", path, status=as_json(model)["info"]["status"])
                self.new.call("PATCH", f"{path}/tags", tags=pairs({COMPLETE_TAG: "true"}))
            yield from model.metrics or []

    def copy_artifacts(self, old_uri: str, new_uri: str) -> None:
        if mlflow.artifacts.list_artifacts(old_uri):
            self.new.copy_files(old_uri, new_uri)

    def with_new_models(self, entities: list[Any]) -> list[Any]:
        known = [each for each in entities if each.model_id in self.copies]
        return [as_json(each) | {"model_id": self.new_id(each.model_id, "model_id")} for each in known]

    def fill_run(self, run: Any, model_metrics: list[Any]) -> None:
        """Every step may be repeated: equal points, parameters and inputs count once."""
        copy = self.copies[run.info.run_id]

        def post(call: str, **fields: Any) -> None:
            self.new.call("POST", f"runs/{call}", run_id=copy["run_id"], **fields)

        def log(field: str, values: list[Any]) -> None:
            for start in range(0, len(values), BATCH):
                post("log-batch", **{field: values[start : start + BATCH]})

        tags = {key: value for key, value in run.data.tags.items() if key not in (ID_TAG, COMPLETE_TAG)}
        # A cluster with users records the importer as the run's user.
        tags.setdefault(USER_TAG, run.info.user_id)
        if parent := self.new_id(tags.get(PARENT_TAG), "run_id"):
            tags[PARENT_TAG] = parent
        log("tags", pairs(tags))
        log("params", pairs(run.data.params))
        for key in run.data.metrics:
            history = map(as_json, self.old.get_metric_history(run.info.run_id, key))
            log("metrics", [{name: each[name] for name in ("key", "value", "timestamp", "step")} for each in history])
        log("metrics", [each | {"run_id": copy["run_id"]} for each in self.with_new_models(model_metrics)])

        datasets = [as_json(each) for each in run.inputs.dataset_inputs]
        post("log-inputs", datasets=datasets, models=self.with_new_models(run.inputs.model_inputs))
        post("outputs", models=self.with_new_models(run.outputs.model_outputs if run.outputs else []))
        self.copy_artifacts(run.info.artifact_uri, copy["artifact_uri"])

        post("update", status=run.info.status, end_time=run.info.end_time)
        post("set-tag", key=COMPLETE_TAG, value="true")
        print(f"run {run.info.run_id} is now {copy['run_id']}", flush=True)

    def copy_registered_model(self, model: Any) -> None:
        name = model.name
        self.new.call("POST", "registered-models/create", name=name, description=model.description)
        for tag in pairs(model.tags):
            self.new.call("POST", "registered-models/set-tag", name=name, **tag)

        query = f'name = "{name}"' if "'" in name else f"name = '{name}'"
        copies = list(self.new.search("GET", "model-versions/search", "model_versions", filter=query))
        tags = {int(copy["version"]): {tag["key"] for tag in copy.get("tags", [])} for copy in copies}
        placeholders = [number for number in tags if PLACEHOLDER_TAG in tags[number]]

        last = max(tags, default=0)
        for number in sorted(int(each.version) for each in pages(self.old.search_model_versions, query)):
            version = self.old.get_model_version(name, str(number))
            if number > last:
                source = self.source_of(version)
                for gap in range(last + 1, number):
                    self.register(name, gap, source=source, tags=pairs({PLACEHOLDER_TAG: str(gap)}))
                    placeholders.append(gap)
                self.copy_version(version, source)
                last = number
            elif ID_TAG not in tags.get(number, ()):
                raise SystemExit(f"Weft has used version {number} of {name} for something else: rename the old model")

            if version.current_stage != "None":
                stage = {"stage": version.current_stage, "archive_existing_versions": False}
                self.new.call("POST", "model-versions/transition-stage", name=name, version=str(number), **stage)

        # Placeholders stay until now, so that a second attempt can tell which number comes next.
        for number in placeholders:
            self.new.call("DELETE", "model-versions/delete", name=name, version=str(number))
        for alias, number in model.aliases.items():
            self.new.call("POST", "registered-models/alias", name=name, alias=alias, version=str(number))

    def copy_version(self, version: Any, source: str) -> None:
        self.register(
            version.name,
            int(version.version),
            source=source,
            run_id=self.new_id(version.run_id, "run_id"),
            model_id=self.new_id(version.model_id, "model_id"),
            run_link=version.run_link,
            description=version.description,
            tags=pairs(version.tags | {ID_TAG: f"{version.name}/{version.version}"}),
        )
        print(f"version {version.version} of {version.name} is registered", flush=True)

    def register(self, name: str, number: int, **fields: Any) -> None:
        given = self.new.call("POST", "model-versions/create", name=name, **fields)["model_version"]["version"]
        if int(given) != number:
            raise SystemExit(f"version {number} of {name} became {given}: Weft has had other versions of that name")

    def source_of(self, version: Any) -> str:
        """Where Weft has the files of a version. If no copied run or logged model has them, they get their own run."""
        uri = self.old.get_model_version_download_uri(version.name, version.version)
        for old, new in self.locations.items():
            if uri == old or (uri.startswith(f"{old}/") and not new.startswith("models:")):
                return new + str(uri[len(old) :])

        label = f"{version.name}/{version.version}"
        experiment = self.experiment_named("Imported versions")
        runs = self.new.search("POST", "runs/search", "runs", experiment_ids=[experiment])
        run = next((each for each in runs if each["info"]["run_name"] == label), None)
        info = (run or self.new.call("POST", "runs/create", experiment_id=experiment, run_name=label)["run"])["info"]

        self.new.copy_files(uri, f"{info['artifact_uri']}/model")
        self.new.call("POST", "runs/update", run_id=info["run_id"], status="FINISHED")
        return f"runs:/{info['run_id']}/model"


def pages(search: Callable[..., Any], *args: Any) -> Iterator[Any]:
    token = None
    while True:
        page = search(*args, page_token=token)
        yield from page
        if not (token := page.token):
            return


def pairs(values: Mapping[str, str]) -> list[dict[str, str]]:
    return [{"key": key, "value": value} for key, value in values.items()]


def as_json(entity: Any) -> Any:
    return json.loads(message_to_json(entity.to_proto()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old_uri", metavar="OLD_URI", help="the old server's tracking URI")
    old_uri = parser.parse_args().old_uri

    new = Destination()
    mlflow.set_tracking_uri(old_uri)
    mlflow.set_registry_uri(old_uri)
    Importer(mlflow.MlflowClient(), new).run()


if __name__ == "__main__":
    main()
