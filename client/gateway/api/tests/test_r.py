"""R's client, from the conda prefix `$R_PREFIX`. It sends numbers as strings, and runs `mlflow` for artifacts."""

import os
import subprocess
import sys

from conftest import read, unique

SCRIPT = """
library(mlflow)
experiment <- mlflow_set_experiment(Sys.getenv("EXPERIMENT"))
run <- mlflow_start_run()
mlflow_log_param("depth", 3)
for (step in 1:3) mlflow_log_metric("loss", 1 / 2^step, step = step)
mlflow_log_batch(metrics = data.frame(key = "auc", value = 0.75, step = 0, timestamp = 1700000000000))
mlflow_set_tag("language", "R")
writeLines("from R", "note.txt")
mlflow_log_artifact("note.txt")
stopifnot(mlflow_list_artifacts()$path == "note.txt")
mlflow_end_run()

stopifnot(nrow(mlflow_get_metric_history("loss", run$run_uuid)) == 3)
stopifnot(mlflow_search_runs("metrics.auc > 0.5", experiment_ids = run$experiment_id)$run_uuid == run$run_uuid)
"""


def test_r_logs_a_run(client, tmp_path):
    command = tmp_path / "mlflow"
    command.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m mlflow "$@"\n')
    command.chmod(0o755)
    env = os.environ | {"EXPERIMENT": unique(), "MLFLOW_BIN": str(command), "MLFLOW_PYTHON_BIN": sys.executable}

    (tmp_path / "train.R").write_text(SCRIPT)
    subprocess.run([f"{os.environ['R_PREFIX']}/bin/Rscript", "train.R"], cwd=tmp_path, env=env, check=True)

    [run] = client.search_runs([client.get_experiment_by_name(env["EXPERIMENT"]).experiment_id])
    assert (run.info.status, run.data.params, run.data.tags["language"]) == ("FINISHED", {"depth": "3"}, "R")
    assert run.data.metrics == {"loss": 0.125, "auc": 0.75}
    assert read(f"runs:/{run.info.run_id}/note.txt") == "from R\n"
