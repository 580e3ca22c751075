"""Copies the experiments, runs and models of an MLflow server to Weft, and then compares both.

MLFLOW_TRACKING_URI and the other MLFLOW_TRACKING_* variables are for Weft. The old server's login goes into OLD_URI,
or into the same variables with the prefix OLD_, such as OLD_MLFLOW_TRACKING_TOKEN.

Run it again to resume, or to pick up later changes. It exits with 1 if anything failed or differs.
"""

# Imports are relative, because `client/gateway/api/examples/import_mlflow.py` loads this package without `weft`.

import argparse
import importlib.util
import os
from collections.abc import Sequence

from .report import Fatal, Report


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old_uri", metavar="OLD_URI", help="the old server's tracking URI")
    parser.add_argument("--json", action="store_true", help="print the result as one JSON object")
    parser.add_argument("--allow-new-ids", action="store_true", help="go on if the old ids cannot be kept")
    parser.add_argument(
        "--skip-version",
        action="append",
        default=[],
        metavar="NAME/NUMBER",
        help="leave out a version; reserve its number",
    )
    options = parser.parse_args(arguments)

    report = Report(options.json)
    try:
        with report.attempt("the import"):
            run(options, report)
    except Fatal as error:
        report.add("failed", "the import", str(error))
    except KeyboardInterrupt:
        report.add("failed", "the import", "interrupted: run it again to resume")
    return report.finish()


def run(options: argparse.Namespace, report: Report) -> None:
    # MLflow's client sends one login to all servers, so it must never see Weft's.
    settings = take_variables("MLFLOW_TRACKING_")
    for name, value in take_variables("OLD_MLFLOW_TRACKING_").items():
        os.environ[f"MLFLOW_TRACKING_{name}"] = value
    os.environ.setdefault("MLFLOW_DISABLE_TELEMETRY", "true")
    os.environ["MLFLOW_ENABLE_ARTIFACTS_PROGRESS_BAR"] = "false"

    if not importlib.util.find_spec("mlflow"):
        raise Fatal("MLflow's client is missing: run `pip install 'mlflow>=3'`")
    from .destination import Destination
    from .registry import Registry
    from .source import Source
    from .tracking import Tracking

    new = Destination(settings)
    old = Source(options.old_uri, settings)
    if refusal := new.begin():
        if not options.allow_new_ids:
            raise Fatal(f"the ids cannot be kept: {refusal}. With --allow-new-ids, old runs:/ URIs stop working")
        report.add("skipped", "the ids of runs and logged models", refusal)
    report.add("skipped", "any traces and prompts", "Weft does not support them")

    tracking = Tracking(old, new, report)
    registry = Registry(tracking, set(options.skip_version))
    tracking.copy()
    registry.copy()

    tracking.check_experiment_ids("skipped" if options.allow_new_ids else "different")
    tracking.compare()
    registry.compare()


def take_variables(prefix: str) -> dict[str, str]:
    return {name.removeprefix(prefix): os.environ.pop(name) for name in list(os.environ) if name.startswith(prefix)}
