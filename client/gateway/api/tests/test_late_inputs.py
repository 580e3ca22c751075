"""Late inputs that wait for the cluster's search. They need a cluster in which no other policy's search is ahead."""

import json

from conftest import governed_inputs, refused, weft
from mlflow.exceptions import MlflowException

DENIED = "PERMISSION_DENIED"


def log_late(client, run, inputs):
    """On a busy machine, the search may outlast one call."""
    for _ in range(10):
        try:
            return client.log_inputs(run, inputs)
        except MlflowException as error:
            if "repeat the call" not in error.message:
                raise
    raise AssertionError("the cluster did not search")


def test_a_late_input_waits_for_results_that_are_not_indexed(client, experiment, name, run, source):
    policy, inputs = governed_inputs()
    weft("volume", "create", name)
    artifacts = f"/experiments/{experiment}/runs/{run}/artifacts"
    weft("model", "publish", f"weft:{artifacts}", f"/{name}/m")
    weft("snapshot", "create", f"{name}@s")
    weft("restore", f"/{name}/m/1", "--to", f"/{name}/copy")

    log_late(client, run, inputs)

    assert f"policy {policy}" in weft("access", "explain", f"/{name}/copy")


def test_a_run_without_a_stamp_waits_even_without_output(ada, client, experiment, run):
    inputs = governed_inputs()[1]
    child = client.create_run(experiment).info.run_id
    # A gateway of Weft 0.2.1 stores neither a stamp nor the nested run's dependence.
    for each, change in (run, {"index_stamp": None}), (child, {"tags": {"mlflow.parentRunId": run}}):
        path = f"/experiments/{experiment}/runs/{each}/run.json"
        weft("put", "-", path, input=json.dumps(json.loads(weft("cat", path)) | change))

    log_late(client, run, inputs)

    with refused(DENIED):
        ada.use().get_run(child)
