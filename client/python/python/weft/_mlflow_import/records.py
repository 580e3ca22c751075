"""Both servers' objects in one form, for copying and comparing. The input is protobuf's JSON. Pure."""

import hashlib
import json
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any
from urllib.parse import unquote

from mlflow.utils.proto_json_utils import message_to_json

ID_TAG = "import.id"
SERVER_TAG = "import.server"
# A hash of the old object. It is set last, and the copy is written again only if the old object changes.
STATE_TAG = "import.state"
# A hash of the old files, and then one of the copy's if an import has left others there.
FILES_TAG = "import.files"
LAST_TAG = "import.last"
PLACEHOLDER_TAG = "import.placeholder"
# Hashes of the keys of an experiment's imported tags, which tell them from its own.
KEYS_TAG = "import.keys"
OWN_TAGS = {ID_TAG, KEYS_TAG, SERVER_TAG, STATE_TAG, FILES_TAG, LAST_TAG, "import.complete", "weft.warning"}
PARENT_TAG = "mlflow.parentRunId"

Record = dict[str, Any]
# From the id of a run or logged model to the one that Weft shows.
Ids = Callable[[str], str]


def as_json(entity: Any) -> Any:
    return json.loads(message_to_json(entity.to_proto()))


def digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:32]


def pairs(mapping: Mapping[str, str]) -> list[dict[str, str]]:
    return [{"key": key, "value": value} for key, value in mapping.items()]


def values(owner: Any, field: str = "tags") -> dict[str, str]:
    return {each["key"]: each.get("value", "") for each in owner.get(field, [])}


def tags(owner: Any) -> dict[str, str]:
    return {key: value for key, value in values(owner).items() if key not in OWN_TAGS}


def unique(items: Iterable[Any]) -> list[Any]:
    by_text = {json.dumps(each, sort_keys=True): each for each in items}
    return [by_text[text] for text in sorted(by_text)]


def stored_name(name: str) -> str:
    """MLflow's clients decode a name until no escape is left. In MLflow 2's images, the gateway stores `%` as `+`."""
    name = name.replace("%", "+") if "%step%" in name else name
    while (decoded := unquote(name)) != name:
        name = decoded
    return name


def unstorable(names: Collection[str]) -> set[str]:
    """Those that would become a path with a further directory, or the name of another file."""
    uses = Counter(map(stored_name, names))
    renamed = {name: stored for name in names if (stored := stored_name(name)) != name}
    return {name for name, stored in renamed.items() if uses[stored] > 1 or stored.count("/") != name.count("/")}


def files(hashes: Mapping[str, str]) -> dict[str, str]:
    """By their names in Weft. An unstorable file keeps its own, so that a comparison finds it missing."""
    kept = unstorable(hashes)
    return {name if name in kept else stored_name(name): value for name, value in hashes.items()}


def point(metric: Any) -> Record:
    times = {field: int(metric.get(field, 0)) for field in ("timestamp", "step")}
    # NaN and the infinities are strings.
    value = metric.get("value", 0)
    return {"key": metric["key"], "value": value if isinstance(value, str) else float(value), **times}


def run(found: Any, history: Callable[[str], Iterable[Any]], ids: Ids = str) -> Record:
    info = found["info"]
    data = found.get("data", {})
    inputs = found.get("inputs", {})
    outputs = found.get("outputs", {}).get("model_outputs", [])

    labels = {"mlflow.user": info.get("user_id", "")} | tags(data)
    labels["mlflow.runName"] = info.get("run_name") or labels.get("mlflow.runName") or info["run_id"]
    if PARENT_TAG in labels:
        labels[PARENT_TAG] = ids(labels[PARENT_TAG])

    def dataset(each: Any) -> Record:
        fields = {name: value for name, value in each["dataset"].items() if value}
        return {"dataset": fields, "tags": unique(pairs(values(each)))}

    return {
        "id": ids(info["run_id"]),
        "lifecycle_stage": info["lifecycle_stage"],
        "status": info["status"],
        "start_time": int(info.get("start_time", 0)),
        "end_time": int(info.get("end_time", 0)) or None,
        "tags": labels,
        "params": values(data, "params"),
        "metrics": {each["key"]: unique(map(point, history(each["key"]))) for each in data.get("metrics", [])},
        "datasets": unique(map(dataset, inputs.get("dataset_inputs", []))),
        "inputs": unique({"model_id": ids(each["model_id"])} for each in inputs.get("model_inputs", [])),
        "outputs": unique({"model_id": ids(each["model_id"]), "step": int(each.get("step", 0))} for each in outputs),
    }


def logged_model(found: Any, ids: Ids = str) -> Record:
    def score(metric: Any) -> Record:
        dataset = {field: metric.get(field, "") for field in ("dataset_name", "dataset_digest")}
        return point(metric) | dataset | {"run_id": ids(metric.get("run_id", ""))}

    info = found["info"]
    data = found.get("data", {})
    return {
        "id": ids(info["model_id"]),
        "name": info["name"],
        "model_type": info.get("model_type", ""),
        "source_run_id": ids(info.get("source_run_id", "")),
        "status": info["status"],
        "created": int(info["creation_timestamp_ms"]),
        "tags": tags(info),
        "params": values(data, "params"),
        "metrics": unique(map(score, data.get("metrics", []))),
    }


def registered_model(found: Any) -> Record:
    aliases = {each["alias"]: each["version"] for each in found.get("aliases", [])}
    return {"description": found.get("description", ""), "tags": tags(found), "aliases": aliases}


def version(found: Any) -> Record:
    texts = {field: found.get(field, "") for field in ("description", "current_stage", "run_id", "run_link")}
    return {**texts, "created": int(found["creation_timestamp"]), "tags": tags(found)}
