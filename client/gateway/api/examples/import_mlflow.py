"""Runs `weft-import-mlflow` from a checkout, without building the Python package.

python import_mlflow.py https://USER:PASSWORD@OLD_SERVER

Unlike that command, it goes on with new ids if the gateway does not let this user keep the old ones.
"""

import importlib.util
import sys
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[3] / "python/python/weft/_mlflow_import/__init__.py"

if __name__ == "__main__":
    spec = importlib.util.spec_from_file_location("_mlflow_import", PACKAGE)
    assert spec and spec.loader
    command = sys.modules[spec.name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(command)
    sys.exit(command.main(["--allow-new-ids", *sys.argv[1:]]))
