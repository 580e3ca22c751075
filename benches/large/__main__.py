"""Measures large nodes and growing clusters, with real processes of the binary in WEFT_BINARY. It needs root."""

import argparse
import os
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from . import chunks, crowds, downloads, inheritance, metadata, placement, requests, rounds
from .cluster import Bench, Figures, run

ROWS: dict[str, Callable[[Bench], Figures]] = {
    "disk": chunks.disk,
    "replica": metadata.replica,
    "growth": placement.growth,
    "repair": placement.repair,
    "start": metadata.start,
    "idle": chunks.idle,
    "standby": rounds.standby,
    "tier": rounds.tier,
    "backup": rounds.backup,
    "pause": metadata.pause,
    "inheritance": inheritance.inheritance,
    "mounts": crowds.mounts,
    "users": crowds.users,
    "deletion": crowds.deletion,
    "download": downloads.download,
    "quota": requests.quota,
    "handoffs": requests.handoffs,
    "listing": requests.listing,
    "reread": requests.reread,
}
# No port clashes with another program, and no process or mount outlives the run.
ISOLATED = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python3 -m benches.large", description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"{', '.join(ROWS)}; default: all")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the sizes; try 0.01")
    parser.add_argument("--dir", type=Path, help="where to put the data; default: the temporary directory")
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    args = parser.parse_args()

    if unknown := set(args.rows) - set(ROWS):
        parser.error(f"no row {min(unknown)}; there are: {', '.join(ROWS)}")
    if not args.scale > 0:
        parser.error("--scale must be above 0")
    if not os.path.isfile(os.environ.get("WEFT_BINARY", "")):
        parser.error("set WEFT_BINARY to the path of an optimised weft")
    return args


def main() -> int:
    args = parse_args()
    if not args.isolated:
        os.execvp("unshare", [*ISOLATED, *sys.orig_argv, "--isolated"])
    run("ip", "link", "set", "lo", "up")

    has_failed = False
    print("| benchmark | result |\n|---|---|", flush=True)
    for name in args.rows or ROWS:
        began = time.monotonic()
        with Bench(Path(os.environ["WEFT_BINARY"]).resolve(), args.scale, args.dir) as bench:
            try:
                for what, result in ROWS[name](bench):
                    print(f"| {what} | {result} |", flush=True)
            except Exception:
                has_failed = True
                print(f"| {name} | failed |", flush=True)
                print(traceback.format_exc(), bench.log_tails(), file=sys.stderr)
        print(f"{name} took {time.monotonic() - began:.0f} s", file=sys.stderr)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
