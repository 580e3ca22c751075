"""Experiments, runs and logged models. Every step may be repeated: equal points, parameters and inputs count once."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from urllib.parse import quote

from mlflow.entities import ViewType

from . import records
from .destination import Destination
from .records import FILES_TAG, ID_TAG, KEYS_TAG, SERVER_TAG, STATE_TAG, Record, as_json, digest, pairs, values
from .report import Fatal, Outcome, Report
from .source import Files, Source, pages

# A request holds 4 MiB.
BATCHES = {"metrics": 1000, "params": 40, "tags": 40}
# Files are being replaced. The marks of their former contents follow, which tell an interruption from an edit in Weft.
COPYING = "copying"
# They must fit into a tag. After an interruption, any further file counts as edited.
MAX_MARKS = 500
# Some files are missing. The hash of the others follows, if it is known.
PARTIAL = "partial"

SetTags = Callable[[list[Any]], None]


def marks_of(files: dict[str, str]) -> list[str]:
    return [digest(item)[:8] for item in files.items()]


class Listing:
    """The ids on the old server. Runs and logged models come oldest first, each with its experiment."""

    def __init__(self, old: Source, report: Report) -> None:
        self.old = old
        self.experiments: dict[str, Any] = {}
        self.runs: dict[str, str] = {}
        self.models: dict[str, str] = {}
        self.deleted_runs: dict[str, str] = {}
        self.deleted_experiments: dict[str, Any] = {}
        # The run that a nested run or a logged model belongs to.
        self.parents: dict[str, str] = {}

        found = pages(old.client.search_experiments, ViewType.ALL)
        for each in sorted(found, key=lambda each: each.creation_time or 0):
            if each.lifecycle_stage == "active":
                self.experiments[each.experiment_id] = each
            else:
                self.deleted_experiments[each.experiment_id] = each
        report.each("listing", "experiment", self.experiments | self.deleted_experiments, self.add)

    def add(self, experiment: str) -> None:
        is_active = experiment in self.experiments
        runs = []
        for run in pages(self.old.client.search_runs, [experiment], run_view_type=ViewType.ALL):
            runs.append(run.info)
            if parent := run.data.tags.get(records.PARENT_TAG):
                self.parents[run.info.run_id] = parent
        for info in reversed(runs):
            listed = self.runs if is_active and info.lifecycle_stage == "active" else self.deleted_runs
            listed[info.run_id] = experiment

        for model in reversed(self.old.logged_models(experiment)):
            if is_active:
                self.models[model.model_id] = experiment
            if model.source_run_id:
                self.parents[model.model_id] = model.source_run_id

    def has_run(self, old_id: str) -> bool:
        return old_id in self.runs or old_id in self.deleted_runs

    def ancestors(self, old_id: str) -> list[str]:
        """The listed runs whose inputs also count for a run or logged model, from the innermost."""
        chain = [old_id]
        while (parent := self.parents.get(chain[-1])) and self.has_run(parent) and parent not in chain:
            chain.append(parent)
        return chain[1:]

    def needed_runs(self) -> dict[str, str]:
        """The active runs and the deleted ones that pass on policies, with their copies' experiments, parents first."""
        needed = dict(self.runs)
        for old_id, experiment in (self.runs | self.models).items():
            for parent in self.ancestors(old_id):
                own = self.deleted_runs.get(parent, "")
                needed.setdefault(parent, own if own in self.experiments else experiment)
        return dict(sorted(needed.items(), key=lambda item: len(self.ancestors(item[0]))))


class Tracking:
    def __init__(self, old: Source, new: Destination, report: Report) -> None:
        self.old = old
        self.new = new
        self.report = report
        self.listing = Listing(old, report)
        self.needed_runs = self.listing.needed_runs()
        self.experiments = report.experiments
        # By the old id of a run or logged model: the id that Weft shows.
        self.ids: dict[str, str] = {}
        # The old ids of the active copies that imports of this server have made.
        self.earlier: set[str] = set()
        # By the old URI of a run's or logged model's files: Weft's URI to register, and that to read.
        self.locations: dict[str, tuple[str, str]] = {}
        # The old ids of the runs whose inputs Weft has not accepted yet.
        self.waiting: set[str] = set()
        # The old ids of the copies that name a parent.
        self.nested: set[str] = set()

        self.known_experiments = {}
        for each in new.search("POST", "experiments/search", "experiments", view_type="ALL"):
            if values(each).get(SERVER_TAG) == old.label:
                self.known_experiments[values(each).get(ID_TAG)] = each

    def new_id(self, old_id: str) -> str:
        return self.ids.get(old_id, old_id)

    def marks(self, old_id: str) -> dict[str, str]:
        return {ID_TAG: old_id, SERVER_TAG: self.old.label}

    def copy(self) -> None:
        listing = self.listing
        for old_id, each in listing.deleted_experiments.items():
            self.report.add("skipped", f"experiment {each.name}", "it is deleted")
            if old_id in self.known_experiments:
                with self.report.attempt(f"experiment {each.name}"):
                    self.remember_copies(self.known_experiments[old_id]["experiment_id"])
        # The copies in those experiments are for the user to delete.
        self.earlier.clear()
        self.report.each("copying", "experiment", listing.experiments, self.copy_experiment)

        # Runs and logged models refer to each other, also across experiments, so all get their ids first. All
        # inputs come before any files, which inherit their policies.
        self.report.each("creating", "run", self.needed_runs, self.create_run)
        self.report.each("creating", "logged model", listing.models, self.create_model)
        runs = [each for each in self.needed_runs if each in self.ids]
        self.waiting = set(self.needed_runs)
        self.report.each("copying the inputs of", "run", runs, self.copy_inputs)
        runs = [each for each in runs if each in listing.runs and each not in self.waiting]
        self.report.each("copying", "run", runs, self.fill_run)
        models = [each for each in listing.models if each in self.ids]
        self.report.each("copying", "logged model", models, self.fill_model)

        deleted = listing.deleted_runs.items()
        runs = [run for run, experiment in deleted if experiment in listing.experiments or run in self.earlier]
        self.report.each("skipping", "deleted run", runs, self.skip_run)

    def experiment_named(self, name: str, created: int | None = None, old_id: str | None = None) -> Any:
        find = partial(self.new.find, "experiments/get-by-name", "experiment", experiment_name=name)
        if not find():
            self.new.create("experiments/create", name=name, import_time=created, import_id=old_id)
        return find()

    def copy_experiment(self, old_id: str) -> None:
        old = self.listing.experiments[old_id]
        copy = self.known_experiments.get(old_id) or self.experiment_named(old.name, old.creation_time, old_id)
        new_id = copy["experiment_id"]
        self.remember_copies(new_id)
        self.experiments[old_id] = new_id

        # The default experiment often belongs to another user, and needs no change.
        state = digest([old.name, old.tags])
        if values(copy).get(STATE_TAG) != state and (old.tags or new_id != "0" or STATE_TAG in values(copy)):
            self.new.call("POST", "experiments/update", experiment_id=new_id, new_name=old.name)
            for key in records.tags(copy).keys() - old.tags.keys():
                if old_id in self.known_experiments and digest(key)[:8] in values(copy).get(KEYS_TAG, "").split():
                    self.new.call("POST", "experiments/delete-experiment-tag", experiment_id=new_id, key=key)

            keys = {KEYS_TAG: " ".join(digest(key)[:8] for key in old.tags)}
            for tag in pairs(keys | self.marks(old_id) | records.tags(as_json(old)) | {STATE_TAG: state}):
                self.new.call("POST", "experiments/set-experiment-tag", experiment_id=new_id, **tag)
            self.report.copied(f"experiment {old.name}")

    def check_experiment_ids(self, clash: Outcome) -> None:
        for old_id, new_id in self.experiments.items():
            if old_id == new_id:
                continue

            what = f"the id {old_id} of experiment {self.listing.experiments[old_id].name}"
            remedy = f"give its jobs the id {new_id}"
            with self.report.attempt(what):
                if self.new.has_experiment(old_id):
                    self.report.add(clash, what, f"another experiment has it: {remedy}, and use --allow-new-ids")
                else:
                    self.report.add("skipped", what, remedy)

    def remember_copies(self, experiment: str) -> None:
        for run in self.new.search("POST", "runs/search", "runs", experiment_ids=[experiment], run_view_type="ALL"):
            self.remember(run["info"]["run_id"], values(run["data"]), run["info"]["lifecycle_stage"] == "active")
        for model in self.new.search("POST", "logged-models/search", "models", experiment_ids=[experiment]):
            self.remember(model["info"]["model_id"], values(model["info"]), True)

    def remember(self, new_id: str, tags: dict[str, str], is_active: bool) -> None:
        old_id = tags.get(ID_TAG)
        # Any user can set the tag, so the object that has the id itself counts first.
        if old_id and self.ids.get(old_id) != old_id:
            self.ids[old_id] = new_id
            if records.PARENT_TAG in tags:
                self.nested.add(old_id)
            if is_active and tags.get(SERVER_TAG) == self.old.label:
                self.earlier.add(old_id)

    def keep_id(self, old_id: str) -> None:
        if self.new.keeps_ids and self.ids[old_id] != old_id:
            # Nothing is written to an object that the gateway refuses.
            self.new.call("POST", "imports/keep-id", former_id=old_id, id=self.ids.pop(old_id))
            self.ids[old_id] = old_id

    def create(self, path: str, old_id: str, experiment: str, labels: dict[str, str], **fields: Any) -> Any:
        if experiment not in self.experiments:
            raise ValueError("its experiment was not copied")
        tags = pairs(labels | self.marks(old_id))
        fields["import_id"] = old_id
        return self.new.create(path, old_id, experiment_id=self.experiments[experiment], tags=tags, **fields)

    def create_run(self, old_id: str) -> None:
        if old_id not in self.ids:
            run = self.old.client.get_run(old_id)
            info = run.info
            # Only this call takes tags of any name and length. The parent may not have its id yet.
            tags = records.tags(as_json(run.data))
            self.report_lost_parent("run", old_id)
            for key in records.PARENT_TAG, "mlflow.runName":
                tags.pop(key, None)

            fields = {"run_name": info.run_name, "user_id": info.user_id, "start_time": info.start_time or 0}
            created = self.create("runs/create", old_id, self.needed_runs[old_id], tags, **fields)
            self.ids[old_id] = created["run"]["info"]["run_id"]
            self.earlier.add(old_id)
        self.keep_id(old_id)

    def create_model(self, old_id: str) -> None:
        if old_id not in self.ids:
            model = self.old.client.get_logged_model(old_id)
            if model.source_run_id in self.needed_runs and model.source_run_id not in self.ids:
                raise ValueError("its run was not copied")
            self.report_lost_parent("logged model", old_id)

            fields = {"name": model.name, "model_type": model.model_type, "import_time": model.creation_timestamp}
            run = self.new_id(model.source_run_id)
            created = self.create("logged-models", old_id, self.listing.models[old_id], {}, source_run_id=run, **fields)
            self.ids[old_id] = created["model"]["info"]["model_id"]
        self.keep_id(old_id)

    def report_lost_parent(self, kind: str, old_id: str) -> None:
        if (parent := self.listing.parents.get(old_id)) and not self.listing.has_run(parent):
            self.report.add("skipped", f"any inherited policies of {kind} {old_id}", f"run {parent} is not listed")

    def skip_run(self, old_id: str) -> None:
        self.report.add("skipped", f"run {old_id}", "it is deleted")
        if old_id in self.earlier:
            # If the old run is restored, so is the copy.
            self.new.call("POST", "runs/set-tag", run_id=self.ids[old_id], key=STATE_TAG, value="")
            self.new.call("POST", "runs/delete", run_id=self.ids[old_id])
            self.earlier.remove(old_id)

    def old_run(self, old_id: str) -> tuple[Record, str]:
        def history(key: str) -> Iterator[Any]:
            return map(as_json, self.old.client.get_metric_history(old_id, key))

        run = self.old.client.get_run(old_id)
        self.check_inputs(old_id)
        return records.run(as_json(run), history, self.new_id), run.info.artifact_uri

    def old_model(self, old_id: str) -> tuple[Record, str]:
        model = self.old.client.get_logged_model(old_id)
        self.check_inputs(old_id)
        return records.logged_model(as_json(model), self.new_id), model.artifact_location

    def log(self, run: str, field: str, items: list[Any]) -> None:
        for start in range(0, len(items), BATCHES[field]):
            self.new.call("POST", "runs/log-batch", run_id=run, **{field: items[start : start + BATCHES[field]]})

    def copy_files(self, files: Files, uri: str, copied: dict[str, str]) -> None:
        """Copies all that it can, and adds their hashes to `copied`."""
        refused = records.unstorable(files.sizes)
        why = "MLflow's protocol would decode it to another path: rename it on the old server"
        failures = [f"{name}: {why}" for name in sorted(refused)]
        for name in (name for name in files.sizes if name not in refused):
            if "%step%" not in name and (stored := records.stored_name(name)) != name:
                self.report.add("skipped", f"the name of {uri}/{name}", f"clients decode it, so the file is {stored}")
            try:
                copied |= records.files({name: files.read(name, partial(self.new.upload, uri, name))})
            except Fatal:
                raise
            except Exception as error:
                failures.append(f"{name}: {error}")

        if failures:
            raise OSError("; ".join(failures))

    def replace_files(
        self, files: Files, target: str, found: dict[str, str], outdated: dict[str, str], set_tags: SetTags
    ) -> bool:
        """Records the result even after a failure, so that the next import notices changes in Weft."""
        copied: dict[str, str] = {}
        state = PARTIAL
        if files.sizes:
            set_tags(pairs({FILES_TAG: " ".join([COPYING, *marks_of(outdated)[:MAX_MARKS]]) if found else PARTIAL}))
        try:
            self.copy_files(files, target, copied)
            state = digest(copied)
        finally:
            set_tags(pairs({FILES_TAG: f"{state} {digest(found | copied)}"}))
        return bool(copied)

    def add_files(self, files: Files, target: str, found: dict[str, str]) -> bool:
        """Copies those that Weft lacks, and returns whether there were any."""
        for name in list(files.sizes):
            if records.files({name: ""}).keys() <= found.keys():
                del files.sizes[name]
        self.copy_files(files, target, {})
        return bool(files.sizes)

    def fill_files(self, uri: str, target: str, known: str | None, set_tags: SetTags) -> None:
        if known is None:
            self.replace_files(Files(uri), target, {}, {}, set_tags)
        elif known.startswith(PARTIAL):
            found = records.files(self.new.hashes(target))
            if digest(found) in known:
                self.replace_files(Files(uri), target, found, found, set_tags)
            else:
                self.add_files(Files(uri), target, found)

    def copy_inputs(self, old_id: str) -> None:
        self.log_inputs(old_id, self.ids[old_id])
        if old_id not in self.nested and (parent := self.listing.parents.get(old_id)):
            self.log(self.ids[old_id], "tags", pairs({records.PARENT_TAG: self.new_id(parent)}))
        self.waiting.remove(old_id)

    def log_inputs(self, old_id: str, target: str) -> None:
        run = records.run(as_json(self.old.client.get_run(old_id)), lambda _: [], self.new_id)
        if not run["datasets"] and not run["inputs"]:
            return

        copy = records.run(self.new.call("GET", "runs/get", run_id=target)["run"], lambda _: [])
        if any(each not in copy[field] for field in ("datasets", "inputs") for each in run[field]):
            if copy["lifecycle_stage"] != "active":
                self.new.call("POST", "runs/restore", run_id=target)
                if old_id in self.needed_runs and target == self.ids[old_id]:
                    self.earlier.add(old_id)
            self.new.call("POST", "runs/log-inputs", run_id=target, datasets=run["datasets"], models=run["inputs"])

    def check_inputs(self, old_id: str) -> None:
        for run in old_id, *self.listing.ancestors(old_id):
            if run in self.waiting:
                raise ValueError(f"the inputs of run {run} were not copied, so its policies are unknown")

    def fill_run(self, old_id: str) -> None:
        run, uri = self.old_run(old_id)
        copy = self.new.call("GET", "runs/get", run_id=run["id"])["run"]
        location = (f"runs:/{run['id']}", copy["info"]["artifact_uri"])
        self.locations[uri] = self.locations[f"runs:/{old_id}"] = location

        # The metrics and parameters are copied even if the artifact store fails.
        known = values(copy["data"])
        if known.get(STATE_TAG) != digest(run):
            self.write_run(run, copy)
            self.report.copied(f"run {old_id}")
        self.fill_files(uri, location[1], known.get(FILES_TAG), partial(self.log, run["id"], "tags"))

    def write_run(self, run: Record, copy: Any) -> None:
        def post(call: str, **fields: Any) -> None:
            self.new.call("POST", f"runs/{call}", run_id=run["id"], **fields)

        if copy["info"]["lifecycle_stage"] != "active":
            post("restore")
        self.log(run["id"], "metrics", [point for points in run["metrics"].values() for point in points])
        # The end of a run writes a checkpoint of its metrics, which speeds up searches.
        post("update", status=run["status"], end_time=run["end_time"])
        self.log(run["id"], "params", pairs(run["params"]))
        post("outputs", models=run["outputs"])

        present = records.tags(copy["data"])
        for key in present.keys() - run["tags"].keys():
            post("delete-tag", key=key)
        self.log(run["id"], "tags", pairs(dict(run["tags"].items() - present.items())))
        post("set-tag", key=STATE_TAG, value=digest(run))

    def fill_model(self, old_id: str) -> None:
        model, uri = self.old_model(old_id)
        path = f"logged-models/{model['id']}"
        copy = self.new.call("GET", path)["model"]["info"]
        self.locations[uri] = self.locations[f"models:/{old_id}"] = (f"models:/{model['id']}", copy["artifact_uri"])

        known = values(copy).get(FILES_TAG)
        self.fill_files(
            uri, copy["artifact_uri"], known, lambda tags: self.new.call("PATCH", f"{path}/tags", tags=tags)
        )

        # A model's metrics can only be logged through a run.
        scores = self.live_scores(model)
        if len(scores) < len(model["metrics"]):
            self.report.add("skipped", f"some metrics of logged model {old_id}", "their run is deleted")
        state = digest([model, scores])
        if values(copy).get(STATE_TAG) == state:
            return

        self.new.call("POST", f"{path}/params", params=pairs(model["params"]))
        for run in {each["run_id"] for each in scores}:
            self.log(run, "metrics", [each | {"model_id": model["id"]} for each in scores if each["run_id"] == run])
        for key in records.tags(copy).keys() - model["tags"].keys():
            self.new.call("DELETE", f"{path}/tags/{quote(key)}")
        self.new.call("PATCH", path, status=model["status"])
        self.new.call("PATCH", f"{path}/tags", tags=pairs(model["tags"] | {STATE_TAG: state}))
        self.report.copied(f"logged model {old_id}")

    def live_scores(self, model: Record) -> list[Record]:
        runs = self.listing.runs if self.new.keeps_ids else set(map(self.new_id, self.listing.runs))
        return [each for each in model["metrics"] if each["run_id"] in runs]

    def compare(self) -> None:
        """Reads both servers afresh."""
        listing = self.listing = Listing(self.old, self.report)
        self.report.each("comparing", "experiment", listing.experiments, self.compare_experiment)
        self.report.each("comparing", "run", listing.runs, self.compare_run)
        self.report.each("comparing", "logged model", listing.models, self.compare_model)

        for old_id in sorted(self.earlier - listing.runs.keys() - listing.models.keys()):
            self.report.add("different", self.new_id(old_id), "it is only in Weft")
        for old_number, copy in self.known_experiments.items():
            if old_number not in listing.experiments and copy["lifecycle_stage"] == "active":
                self.report.add("different", f"experiment {copy['name']}", "it is only in Weft")

    def compare_experiment(self, old_id: str) -> None:
        old = self.listing.experiments[old_id]
        tags = records.tags(as_json(old))
        copy = self.new.find("experiments/get-by-name", "experiment", experiment_name=old.name)
        # It may have been in use before the import, with tags of its own.
        found = copy and {"tags": {key: values(copy).get(key) for key in tags}, "stage": copy["lifecycle_stage"]}
        self.report.compare(f"experiment {old.name}", {"tags": tags, "stage": "active"}, found)

    def compare_run(self, old_id: str) -> None:
        def history(key: str) -> Iterator[Any]:
            return self.new.search("GET", "metrics/get-history", "metrics", run_id=run["id"], metric_key=key)

        run, uri = self.old_run(old_id)
        copy = self.new.find("runs/get", "run", run_id=run["id"]) if old_id in self.ids else None
        found: Any = copy and records.run(copy, history)
        if copy:
            target = copy["info"]["artifact_uri"]
            run["files"], found["files"] = self.refresh_files(
                uri, target, values(copy["data"]), partial(self.log, run["id"], "tags")
            )
        self.report.compare(f"run {old_id}", run, found)

    def compare_model(self, old_id: str) -> None:
        model, uri = self.old_model(old_id)
        path = f"logged-models/{model['id']}"
        copy = self.new.find(path, "model") if old_id in self.ids else None
        found: Any = copy and records.logged_model(copy)
        if copy:
            target = copy["info"]["artifact_uri"]
            model["files"], found["files"] = self.refresh_files(
                uri, target, values(copy["info"]), lambda tags: self.new.call("PATCH", f"{path}/tags", tags=tags)
            )

            for each in model, found:
                each["metrics"] = self.live_scores(each)
                if not self.new.keeps_times:
                    del each["created"]
        self.report.compare(f"logged model {old_id}", model, found)

    def refresh_files(
        self, uri: str, target: str, tags: dict[str, str], set_tags: SetTags
    ) -> tuple[dict[str, str], dict[str, str]]:
        """Only reading the old files shows whether they have changed, so the comparison picks that up.

        Returns the hashes on both servers. If both have changed, no file is replaced.
        """
        files = Files(uri)
        wanted = records.files(files.hashes())
        found = records.files(self.new.hashes(target))
        known = tags.get(FILES_TAG)
        if known is None or known.startswith(digest(wanted)):
            return wanted, found

        outdated = {name: value for name, value in found.items() if wanted.get(name, value) != value}
        was_interrupted = known.startswith(COPYING) and set(marks_of(outdated)) <= set(known.split())
        if was_interrupted or digest(found) in known or found == wanted:
            copied = self.replace_files(files, target, found, outdated, set_tags)
        else:
            copied = self.add_files(files, target, found)
            if outdated:
                why = f"both servers have changes: to take the old server's, delete the tag {FILES_TAG} in Weft"
                self.report.add("skipped", f"some files of {tags.get(ID_TAG)}", why)

        if not copied:
            return wanted, found
        self.report.copied(f"a change of the files of {tags.get(ID_TAG)}")
        return wanted, records.files(self.new.hashes(target))
