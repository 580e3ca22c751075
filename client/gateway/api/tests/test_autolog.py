"""Autolog and random searches, on a stock server and on Weft. Autolog hides errors, so everything is read back."""

import math
import random

import mlflow
from conftest import unique
from mlflow.entities import Metric, Param, RunTag, ViewType
from sklearn.datasets import load_iris
from sklearn.model_selection import GridSearchCV
from sklearn.tree import DecisionTreeClassifier

WORDS = ["a", "ab", "Ab", "b c", "é", "10", "9"]
NUMBERS = [-1.5, 0, 0.25, 1, 1e6]


def train(client):
    """Returns what a grid search has left on the server, without ids and times."""
    features, labels = load_iris(return_X_y=True, as_frame=True)
    experiment = mlflow.set_experiment(unique()).experiment_id
    search = GridSearchCV(DecisionTreeClassifier(random_state=0), {"max_depth": [1, 2, 3]}, cv=2)
    with mlflow.start_run() as started:
        search.fit(features, labels)

    run = client.get_run(started.info.run_id)
    children = client.search_runs([experiment], f"tags.mlflow.parentRunId = '{run.info.run_id}'")
    models = {each.name: each for each in client.search_logged_models([experiment])}
    assert len(children) == 3 and set(models) == {"model", "best_estimator"}
    assert run.data.metrics["best_cv_score"] == search.best_score_ and run.inputs.dataset_inputs

    version = mlflow.register_model(models["best_estimator"].model_uri, unique())
    client.set_registered_model_alias(version.name, "champion", version.version)
    for flavor in mlflow.pyfunc, mlflow.sklearn:
        loaded = flavor.load_model(f"models:/{version.name}@champion")
        assert list(loaded.predict(features)) == list(search.predict(features))

    def of_model(model):
        files = [each.path for each in client.list_logged_model_artifacts(model.model_id)]
        metrics = {(m.key, m.value, m.dataset_name) for m in model.metrics if not m.key.endswith("_time")}
        return model.status, model.params, metrics, files

    return {
        "run": (run.info.status, run.data.params, run.data.metrics, set(run.data.tags)),
        "inputs": sorted((each.dataset.digest, each.dataset.schema) for each in run.inputs.dataset_inputs),
        "outputs": len(run.outputs.model_outputs),
        "artifacts": [each.path for each in client.list_artifacts(run.info.run_id)],
        "children": {c.data.params["max_depth"]: (c.info.status, c.data.metrics["mean_test_score"]) for c in children},
        "models": {name: of_model(model) for name, model in models.items()},
    }


def test_autolog_leaves_the_same(stock, ours, monkeypatch):
    # Inferring the requirements takes most of the time, and involves no server.
    monkeypatch.setattr(mlflow.models, "infer_pip_requirements", lambda *_, fallback, **__: fallback)
    mlflow.sklearn.autolog()
    try:
        assert train(ours.use()) == train(stock.use())
    finally:
        mlflow.sklearn.autolog(disable=True)


def fill(client):
    rng = random.Random(1)
    experiment = client.create_experiment(unique())
    for n in range(40):
        run = client.create_run(experiment, 1000 + n * 7 % 40, run_name=f"run-{n}").info.run_id
        metrics = [Metric(key, rng.choice([*NUMBERS, math.nan]), 1, 0) for key in rng.sample(["x", "y.z", "w"], 2)]
        params = [Param(key, rng.choice(WORDS)) for key in rng.sample(["x", "y.z", "w"], 2)]
        tags = [RunTag(key, rng.choice(WORDS)) for key in rng.sample(["x", "y.z", "w"], 2)]
        client.log_batch(run, metrics, params, tags)
        if n % 3:
            client.set_terminated(run, rng.choice(["FINISHED", "FAILED"]), 2000 + n % 5)
        if n % 9 == 0:
            client.delete_run(run)
    return experiment


def random_key(rng, kind):
    return f"{kind}." + rng.choice(["x", "y.z", "`y.z`", '"w"'])


def random_clause(rng):
    compare = rng.choice(["=", "!=", "<", "<=", ">", ">="])
    text = random_key(rng, rng.choice(["params", "tags"]))
    return rng.choice(
        [
            f"{random_key(rng, 'metrics')} {compare} {rng.choice(NUMBERS)}",
            f"{text} {rng.choice(['=', '!='])} '{rng.choice(WORDS)}'",
            f"{text} {rng.choice(['LIKE', 'ILIKE'])} '{rng.choice(['a%', '%b', '_', 'A_', '%', '% %'])}'",
            f"{text} IS {rng.choice(['', 'NOT '])}NULL",
            f"attributes.start_time {compare} {rng.randrange(1000, 1040)}",
            f"attributes.end_time {compare} {rng.randrange(2000, 2005)}",
            f"attributes.status {rng.choice(['=', '!='])} 'FAILED'",
            f"attributes.run_name LIKE 'run-{rng.randrange(4)}%'",
        ]
    )


def random_order(rng):
    keys = [f"{kind}.{rng.choice(['x', '`y.z`'])}" for kind in ("metrics", "params", "tags")]
    keys += ["attributes.end_time", "attributes.status", "attributes.run_name"]
    return [key + rng.choice(["", " ASC", " DESC"]) for key in rng.sample(keys, rng.randrange(3))]


def test_random_searches_find_the_same_runs(stock, ours):
    rng = random.Random(2)
    views = [ViewType.ACTIVE_ONLY, ViewType.ALL]
    searches = [
        (" AND ".join(random_clause(rng) for _ in range(rng.randrange(3))), rng.choice(views), 100, random_order(rng))
        for _ in range(300)
    ]

    def results(client):
        experiment = fill(client)
        return [[run.info.run_name for run in client.search_runs([experiment], *search)] for search in searches]

    expected = results(stock.use())
    assert sum(map(bool, expected)) > 200
    found = results(ours.use())
    assert [search for search, a, b in zip(searches, found, expected, strict=True) if a != b] == []
