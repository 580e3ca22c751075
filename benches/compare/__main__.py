"""Compares Weft with other systems on this machine, and prints the tables of docs/internals/performance.md.

examples (as root, on Debian 12, with nothing else running):
  python3 benches/compare files                      a mount against GlusterFS and MooseFS
  python3 benches/compare files --runs 1 --only tree --systems weft,moosefs
  python3 benches/compare s3                         the S3 gateway against MinIO
  python3 benches/compare kafka                      the Kafka gateway against a mount
  python3 benches/compare report FILE                the tables of saved results

The first run builds Weft, installs Debian's packages of the other systems, and puts MinIO and Python packages into
--dir, which needs 20 GB. Each system runs in network, mount and process namespaces of its own, so it reaches no
other host, and all its processes and mounts end with it. On two cores, three runs of "files" take about an hour,
and the others minutes.

systems:
  weft-tls       with TLS, a policy and a quota
  weft-remote    a gateway that cannot open the node's files

parts of "files":
  large, small   sequential and random I/O in a file of 1 GiB; operations on 5,000 files
  tree           untar, find, du and rm -rf
  append         appends with fsync
  chains         making and removing deeply nested directories
  real           loading a model, a Parquet scan and a shuffled epoch of training data
"""

import argparse
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import prepare
import report
from figures import Setup, read_figures

SYSTEMS = {
    "files": ["weft", "weft-tls", "glusterfs", "moosefs"],
    "s3": ["weft", "weft-remote", "minio"],
    "kafka": ["weft"],
}
PARTS = {
    "files": ["large", "small", "tree", "append", "chains", "real"],
    "s3": ["large", "small"],
    "kafka": ["gateway", "mount"],
}
ISOLATED = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]


def choice_of(known: list[str], text: str) -> list[str]:
    """Parses a list with commas, and returns its items in the order of `known`."""
    chosen = {item.strip().lower() for item in text.split(",")} - {""}
    if not chosen or chosen - set(known):
        raise argparse.ArgumentTypeError(f"'{text}' is not a list of: {', '.join(known)}")
    return [item for item in known if item in chosen]


def count(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"'{text}' is not a number of at least 1")
    return int(text)


def add_comparison(command: argparse.ArgumentParser, systems: list[str], parts: list[str]) -> None:
    command.add_argument("--runs", type=count, default=3, help="the tables give the median (default: 3)")
    command.add_argument(
        "--systems", type=lambda text: choice_of(systems, text), default=systems, help=f"any of {','.join(systems)}"
    )
    command.add_argument(
        "--only", type=lambda text: choice_of(parts, text), default=parts, help=f"any of {','.join(parts)}"
    )
    command.add_argument("--weft", type=Path, help="the binary to measure (default: a release build of this checkout)")
    command.add_argument(
        "--dir",
        type=Path,
        default=prepare.TOP / "target/compare",
        help="on the disk to measure (default: target/compare)",
    )
    command.add_argument("--results", type=Path, help="a file of JSON lines to add to (default: a new one in --dir)")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "python3 benches/compare", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    commands = parser.add_subparsers(dest="comparison", required=True)
    for name, systems in SYSTEMS.items():
        add_comparison(commands.add_parser(name), systems, PARTS[name])
    commands.add_parser("report").add_argument("results", type=Path)
    return parser.parse_args()


def measure(setup: Setup) -> bool:
    """Runs one system once, in namespaces of its own."""
    shutil.rmtree(setup.scratch, ignore_errors=True)
    setup.scratch.mkdir(parents=True)
    environment = os.environ | {"PYTHONPATH": str(setup.dir / "python"), "PYTHONDONTWRITEBYTECODE": "1"}
    command = [*ISOLATED, sys.executable, str(Path(__file__).with_name("inside.py")), setup.to_json()]

    succeeded = subprocess.run(command, env=environment, stdin=subprocess.DEVNULL).returncode == 0

    if not succeeded:
        logs = setup.dir / f"failed-{setup.system}"
        shutil.rmtree(logs, ignore_errors=True)
        shutil.copytree(setup.scratch, logs, ignore=lambda _, names: [name for name in names if name[-4:] != ".log"])
        print(f"{setup.system} failed; its logs are in {logs}", file=sys.stderr)
    shutil.rmtree(setup.scratch)
    return succeeded


def compare(args: argparse.Namespace) -> bool:
    if os.geteuid() != 0:
        sys.exit("a comparison needs root, to install packages, mount and drop the kernel's caches")

    directory = args.dir.resolve()
    directory.mkdir(parents=True, exist_ok=True)
    results = (args.results or directory / f"{args.comparison}-{time.strftime('%Y%m%d-%H%M%S')}.jsonl").resolve()
    results.touch()
    earlier = max((figure.run for figure in read_figures(results)), default=0)

    weft = prepare.weft(args.weft)
    prepare.everything(args.comparison, args.systems, args.only, directory)

    succeeded = True
    for run in range(earlier + 1, earlier + 1 + args.runs):
        for system in args.systems:
            succeeded &= measure(Setup(args.comparison, system, run, args.only, weft, directory, results))

    print(report.tables(read_figures(results)))
    print(f"the figures of each run are in {results}", file=sys.stderr)
    return succeeded


def main() -> int:
    args = arguments()
    try:
        if args.comparison != "report":
            return 0 if compare(args) else 1
        print(report.tables(read_figures(args.results)))
        return 0
    except (OSError, ValueError, subprocess.CalledProcessError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
