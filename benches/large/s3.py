"""The minimal S3 client of `benches/compare`, which is no package."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "compare"))
from s3_wire import Account, Connection  # noqa: E402

__all__ = ["Account", "Connection"]
