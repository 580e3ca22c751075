"""The code of `docs/guide/streams.md`."""

import os
import subprocess

from deltalake import DeltaTable


def test_the_guide(gateway):
    shell, python = (
        os.environ[name].replace("127.0.0.1:9092", gateway.address) for name in ("BASH_CODE", "PYTHON_CODE")
    )
    subprocess.run(["bash", "-euo", "pipefail", "-c", shell], check=True)
    table = f"{os.environ['MOUNT']}/tables/sensors"
    # Each run produces 100 records, and loads only those that the table lacks.
    for rows in (102, 202):
        exec(python, {})
        assert DeltaTable(table).to_pyarrow_table().num_rows == rows
