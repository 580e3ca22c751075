"""Registered models. Weft numbers versions in order and only once, so a gap is made by retiring a placeholder."""

import tempfile
from functools import partial
from pathlib import Path
from typing import Any

from mlflow.exceptions import MlflowException

from . import records
from .records import ID_TAG, LAST_TAG, PLACEHOLDER_TAG, SERVER_TAG, STATE_TAG, Record, as_json, digest, pairs, values
from .report import Fatal
from .source import Files, pages
from .tracking import Tracking

USER_TAG = "import.user"
EXPERIMENT = "Imported versions"


class Lost(Exception):
    """The old server has answered that a version has no files."""


class Registry:
    def __init__(self, tracking: Tracking, skipped: set[str]) -> None:
        self.tracking = tracking
        self.client = tracking.old.client
        self.new = tracking.new
        self.report = tracking.report
        self.skipped = skipped

    def names(self) -> list[str]:
        return [each.name for each in pages(self.client.search_registered_models)]

    def old_model(self, name: str) -> Record:
        model = self.client.get_registered_model(name)
        aliases = {alias: str(to) for alias, to in model.aliases.items() if f"{name}/{to}" not in self.skipped}
        tags = records.tags({"tags": pairs(model.tags)})
        return {"description": model.description or "", "tags": tags, "aliases": aliases}

    def old_numbers(self, name: str) -> list[int]:
        found = pages(self.client.search_model_versions, query(name))
        return sorted(int(each.version) for each in found if each.name == name)

    def old_version(self, name: str, number: int) -> Record:
        found = self.client.get_model_version(name, str(number))
        version = records.version(as_json(found))
        version["run_id"] = self.tracking.new_id(version["run_id"])
        if found.user_id:
            version["tags"].setdefault(USER_TAG, found.user_id)
        return version

    def old_files(self, name: str, number: int) -> tuple[str, Files]:
        try:
            uri, files = self.tracking.old.version_files(self.client.get_model_version_download_uri(name, str(number)))
        except MlflowException as error:
            if error.error_code != "RESOURCE_DOES_NOT_EXIST":
                raise
            raise Lost(str(error)) from error

        if not files.sizes:
            raise Lost(f"it has no files at {uri}")
        return uri, files

    def copies(self, name: str) -> dict[int, Any]:
        found = self.new.search("GET", "model-versions/search", "model_versions", filter=query(name))
        return {int(each["version"]): each for each in found}

    def copy(self) -> None:
        self.report.each("copying", "model", self.names(), self.copy_model)

    def copy_model(self, name: str) -> None:
        model = self.old_model(name)
        copy = self.new.find("registered-models/get", "registered_model", name=name)
        if not copy:
            created = self.client.get_registered_model(name).creation_timestamp
            tags = pairs(self.tracking.marks(name))
            reply = self.new.create("registered-models/create", name=name, tags=tags, import_time=created)
            copy = reply["registered_model"]

        ours = self.copy_versions(name, int(values(copy).get(LAST_TAG, 0)))
        # The aliases that failed follow the hash. Only they are tried again, so that changes in Weft stay.
        state, *waiting = values(copy).get(STATE_TAG, "").split(" ")
        if state != digest(model):
            self.describe("registered-models", model, copy, name=name)
            present = records.registered_model(copy)["aliases"]
            for alias in present.keys() - model["aliases"].keys():
                if int(present[alias]) in ours:
                    self.new.call("DELETE", "registered-models/alias", name=name, alias=alias)
            waiting = [alias for alias, number in model["aliases"].items() if present.get(alias) != number]
        elif not waiting:
            return

        for alias in sorted(waiting):
            with self.report.attempt(f"alias {name}@{alias}"):
                number = model["aliases"][alias]
                if int(number) not in ours:
                    raise ValueError(f"version {number} was not copied")
                self.new.call("POST", "registered-models/alias", name=name, alias=alias, version=number)
                waiting.remove(alias)

        state = " ".join([digest(model), *waiting])
        self.new.call("POST", "registered-models/set-tag", name=name, key=STATE_TAG, value=state)
        if not waiting:
            self.report.copied(f"model {name}")

    def describe(self, kind: str, wanted: Record, copy: Any, **which: Any) -> None:
        present = records.tags(copy)
        self.new.call("PATCH", f"{kind}/update", description=wanted["description"], **which)
        for key in present.keys() - wanted["tags"].keys():
            self.new.call("DELETE", f"{kind}/delete-tag", key=key, **which)
        for key, value in wanted["tags"].items() - present.items():
            self.new.call("POST", f"{kind}/set-tag", key=key, value=value, **which)

    def copy_versions(self, name: str, last: int) -> set[int]:
        """Returns the numbers that Weft has. `last` is the highest that an import has used."""
        copies = self.copies(name)
        numbers = self.old_numbers(name)
        for number, copy in copies.items():
            is_clash = number in numbers or not any(ID_TAG in values(each) for each in copies.values())
            if is_clash and not self.is_copy(copy):
                raise ValueError(f"Weft has another version {number} of this name: rename the old model")

        ours = set()
        is_blocked = False
        for number in numbers:
            what = f"version {name}/{number}"
            if f"{name}/{number}" in self.skipped:
                self.report.add("skipped", what, "--skip-version names it")
                continue

            if number not in copies and not is_blocked:
                try:
                    self.create_version(name, number, max([last, *copies]), copies)
                except Fatal:
                    raise
                except Exception as error:
                    # A later version would use up this number for good.
                    is_blocked = not isinstance(error, Lost) and number > max([last, *copies])
                    waiting = "; later versions wait for it" if is_blocked else ""
                    self.report.add("failed", what, f"{error}{waiting}; to leave it out, use --skip-version")
            if number in copies and PLACEHOLDER_TAG not in values(copies[number]):
                ours.add(number)
                with self.report.attempt(what):
                    self.update_version(name, number, copies[number])

        if not is_blocked:
            self.reserve_highest(name, numbers, max([last, *copies]), copies)
        if max(copies, default=0) > last:
            self.new.call("POST", "registered-models/set-tag", name=name, key=LAST_TAG, value=max(copies))
        for number, copy in copies.items():
            if PLACEHOLDER_TAG in values(copy):
                self.new.call("DELETE", "model-versions/delete", name=name, version=number)
        return ours

    def is_copy(self, copy: Any) -> bool:
        tags = values(copy)
        if tags.get(ID_TAG) != f"{copy['name']}/{copy['version']}":
            return PLACEHOLDER_TAG in tags
        if tags.get(SERVER_TAG) in (None, self.tracking.old.label):
            return True
        # The same server may have another address.
        return bool(self.old_version(copy["name"], copy["version"])["created"] == copy["creation_timestamp"])

    def register(self, name: str, expected: int, copies: dict[int, Any], **fields: Any) -> None:
        key = f"{expected} {fields['source']}"
        copy = self.new.create("model-versions/create", key, name=name, **fields)["model_version"]
        if int(copy["version"]) != expected:
            self.new.call("DELETE", "model-versions/delete", name=name, version=copy["version"])
            raise ValueError(f"Weft has used the number {expected} before: rename the old model")
        copies[expected] = copy

    def reserve(self, name: str, numbers: range, copies: dict[int, Any]) -> None:
        for gap in numbers:
            self.register(name, gap, copies, source=self.placeholder(), tags=pairs({PLACEHOLDER_TAG: str(gap)}))

    def reserve_highest(self, name: str, numbers: list[int], last: int, copies: dict[int, Any]) -> None:
        """A URI of a version that is left out must never load a later model."""
        named = (each.rpartition("/") for each in self.skipped)
        highest = max((int(number) for model, _, number in named if model == name), default=0)
        self.reserve(name, range(last + 1, highest + 1), copies)

        # MLflow's API hides deleted versions. Their only trace is the time of the model's last change.
        top = max(numbers, default=0)
        model = self.client.get_registered_model(name)
        newest = self.client.get_model_version(name, str(top)) if top else model
        if max(highest, last) <= top and (model.last_updated_timestamp or 0) > (newest.creation_timestamp or 0):
            why = f"Weft would use their numbers again: reserve the highest with --skip-version {name}/NUMBER"
            self.report.add("skipped", f"any deleted versions of {name} above {top}", why)

    def create_version(self, name: str, number: int, last: int, copies: dict[int, Any]) -> None:
        version = self.old_version(name, number)
        uri, files = self.old_files(name, number)
        if number <= last:
            raise ValueError("Weft has retired it, or has passed its number")

        old = self.client.get_model_version(name, str(number))
        run = self.run_of(old)
        if run:
            self.tracking.check_inputs(run)
        source = self.source_of(f"{name}/{number}", uri, files, run)
        self.reserve(name, range(last + 1, number), copies)

        fields = {field: version[field] for field in ("description", "run_id", "run_link")}
        fields["model_id"] = self.tracking.new_id(old.model_id)
        tags = pairs(version["tags"] | self.tracking.marks(f"{name}/{number}"))
        self.register(name, number, copies, source=source, tags=tags, import_time=version["created"], **fields)

    def run_of(self, version: Any) -> str | None:
        """The old id of the run that made a version's files, if that is listed."""
        listing = self.tracking.listing
        for part in [*version.source.split("/"), version.run_id]:
            run: str = part if listing.has_run(part) else listing.parents.get(part, "")
            if listing.has_run(run):
                return run
        return None

    def update_version(self, name: str, number: int, copy: Any) -> None:
        version = self.old_version(name, number)
        if values(copy).get(STATE_TAG) != digest(version):
            post = partial(self.new.call, "POST", name=name, version=number)
            self.describe("model-versions", version, copy, name=name, version=number)
            post("model-versions/transition-stage", stage=version["current_stage"])
            post("model-versions/set-tag", key=STATE_TAG, value=digest(version))
            self.report.copied(f"version {name}/{number}")

    def source_of(self, label: str, uri: str, files: Files, run: str | None) -> str:
        """Where Weft has exactly these files. If no copied run or logged model has them, they get their own run."""
        hashes = files.hashes()
        top = uri
        while top and top not in self.tracking.locations:
            top = top.rpartition("/")[0]
        if top:
            source, readable = (each + uri.removeprefix(top) for each in self.tracking.locations[top])
            if records.files(self.new.hashes(readable)) == records.files(hashes):
                # A `runs:/` URI would also mean the logged model of that name.
                name = uri.removeprefix(top).lstrip("/").partition("/")[0]
                if run and source.startswith("runs:") and self.tracking.old.model_named(run, name):
                    return readable
                return source

        info = self.own_run(label, digest([label, hashes]))
        if run:
            for each in run, *self.tracking.listing.ancestors(run):
                self.tracking.log_inputs(each, info["run_id"])
        self.tracking.copy_files(files, f"{info['artifact_uri']}/model", {})
        return f"runs:/{info['run_id']}/model"

    def placeholder(self) -> str:
        info = self.own_run("placeholder", PLACEHOLDER_TAG)
        with tempfile.NamedTemporaryFile() as empty:
            self.new.upload(info["artifact_uri"], "model/placeholder", Path(empty.name))
        return f"runs:/{info['run_id']}/model"

    def own_run(self, name: str, key: str) -> Any:
        experiment = self.tracking.experiment_named(EXPERIMENT)["experiment_id"]
        info = self.new.create("runs/create", key, experiment_id=experiment, run_name=name)["run"]["info"]
        self.new.call("POST", "runs/update", run_id=info["run_id"], status="FINISHED")
        return info

    def compare(self) -> None:
        names = self.names()
        self.report.each("comparing", "model", names, self.compare_model)
        for copy in self.new.search("GET", "registered-models/search", "registered_models"):
            if values(copy).get(SERVER_TAG) == self.tracking.old.label and copy["name"] not in names:
                self.report.add("different", f"model {copy['name']}", "it is only in Weft")

    def compare_model(self, name: str) -> None:
        copy = self.new.find("registered-models/get", "registered_model", name=name)
        self.report.compare(f"model {name}", self.old_model(name), copy and records.registered_model(copy))

        copies = self.copies(name)
        for number in self.old_numbers(name):
            copy = copies.pop(number, None)
            if f"{name}/{number}" not in self.skipped:
                with self.report.attempt(f"version {name}/{number}"):
                    self.compare_version(name, number, copy)
        for number in copies:
            self.report.add("different", f"version {name}/{number}", "it is only in Weft")

    def compare_version(self, name: str, number: int, copy: Any) -> None:
        version = self.old_version(name, number)
        found = copy and records.version(copy)
        if copy:
            uri = self.new.call("GET", "model-versions/get-download-uri", name=name, version=number)["artifact_uri"]
            found["files"] = records.files(self.new.hashes(uri))
            version["files"] = records.files(self.old_files(name, number)[1].hashes())
            # Weft fills in the run of the source.
            version["run_id"] = version["run_id"] or found["run_id"]
            if not self.new.keeps_times:
                del version["created"], found["created"]
        self.report.compare(f"version {name}/{number}", version, found)


def query(name: str) -> str:
    return f'name = "{name}"' if "'" in name else f"name = '{name}'"
