"""One run of one system. This is the first process of its namespaces, so the kernel ends all others when it exits."""

import importlib
import os
import signal
import subprocess
import sys

from figures import Setup
from processes import PRIVATE_ADDRESS, run


def main() -> None:
    if os.getpid() != 1:
        sys.exit("run `python3 benches/compare` instead")
    signal.signal(signal.SIGINT, lambda *_: os._exit(130))
    setup = Setup.from_json(sys.argv[1])

    for name in [name for name in os.environ if name.startswith("WEFT_")]:
        del os.environ[name]
    os.environ |= {"AWS_EC2_METADATA_DISABLED": "true", "XDG_CONFIG_HOME": str(setup.scratch)}

    try:
        run("ip", "link", "set", "lo", "up")
        run("ip", "address", "add", f"{PRIVATE_ADDRESS}/32", "dev", "lo")
        importlib.import_module(f"{setup.comparison}_workload").measure(setup)
    except (OSError, RuntimeError, subprocess.TimeoutExpired) as error:
        sys.exit(f"{setup.system}: {error}")


if __name__ == "__main__":
    main()
