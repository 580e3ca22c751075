"""The row about runs and versions that inherit a strict policy. `examples/inheritors.rs` imitates them."""

import resource
from collections.abc import Callable
from statistics import median

from .cluster import Bench, Cluster, CommandError, Figures, Word, run
from .figures import growth_of

FEW = 100
# As in the example.
PER_PARENT = 100
TURNS = 21
UNIT = "imitated inheriting runs and versions"


class Governed:
    """A cluster whose policy admits the user `member`, and denies `intern`."""

    def __init__(self, bench: Bench, count: int) -> None:
        filler = bench.binary.parent / "examples" / "inheritors"
        assert filler.is_file(), f"{filler} is missing: build the workspace with --bins --examples"

        self.count = count
        self.cluster = cluster = Cluster(bench, f"inheritance{count}")
        self.source = cluster.dir / "file"
        self.source.write_text("rows")

        cluster.weft("user add member --group risk --uids * --out", cluster.dir / "member")
        cluster.weft("user add intern --uids * --out", cluster.dir / "intern")
        cluster.weft("mkdir -p /risk /derived /models")
        cluster.weft("policy create risk --strict --write r:admin --read", "g:risk | r:admin")
        cluster.weft("policy attach risk /risk")
        cluster.weft("dataset publish", self.source, "/risk/loans")
        run(filler, "risk", "/risk/loans/1", "/derived", count, env=cluster.env())

        sample = [nth * count // FEW for nth in range(FEW)]
        self.files = [f"/derived/{number // PER_PARENT}/{number}/file" for number in sample]
        for path in self.files:
            cluster.weft("put -q -", path, stdin=path.encode())

    def weft_as(self, user: str, words: str, *more: Word) -> bytes:
        return self.cluster.weft("--credential", self.cluster.dir / user, *words.split(), *more)

    def read(self) -> None:
        assert self.weft_as("member", "cat", *self.files).decode() == "".join(self.files), "a file has wrong contents"

    def publish(self) -> None:
        self.weft_as("member", "model publish", self.source, "/models/m", "--input", "/risk/loans@1")

    def is_denied(self, path: str) -> bool:
        try:
            self.weft_as("intern", "cat", path)
        except CommandError as error:
            return "permission denied" in str(error)
        return False


def commands_cpu_s() -> float:
    """Of the child processes that have ended."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def compare(what: str, both: list[Governed], work: Callable[[Governed], None]) -> Figures:
    """The clusters take turns, so that other load on the machine affects both alike."""
    node_s: dict[int, list[float]] = {each.count: [] for each in both}
    command_s: dict[int, list[float]] = {each.count: [] for each in both}
    for each in both * TURNS:
        node_before_s = each.cluster.cpu_s()
        command_before_s = commands_cpu_s()
        work(each)
        node_s[each.count].append(each.cluster.cpu_s() - node_before_s)
        command_s[each.count].append(commands_cpu_s() - command_before_s)

    for process, samples in ("node", node_s), ("command", command_s):
        yield growth_of(f"{what}, in the {process}", UNIT, {count: median(times) for count, times in samples.items()})


def inheritance(bench: Bench) -> Figures:
    large = Governed(bench, bench.scaled(100_000, least=2 * FEW))
    both = [Governed(bench, FEW), large]

    yield from compare(f"opening and reading {FEW} files", both, Governed.read)
    yield from compare("publishing", both, Governed.publish)

    for path in [*large.files, *(f"/models/m/{version + 1}/file" for version in range(TURNS))]:
        assert large.is_denied(path), f"{path} has not inherited the policy"
    yield f"memory with {large.count:,} {UNIT}", f"{large.cluster.first.peak_mib()} MiB at most"
