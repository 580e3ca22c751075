"""What one run of one system is given, and the figures that it adds to the results file."""

import dataclasses
import json
import sys
from dataclasses import dataclass
from pathlib import Path

MIB = 1 << 20


@dataclass(frozen=True)
class Figure:
    comparison: str
    system: str
    version: str
    run: int
    # Rows in the group "workload" make the geometric mean. Those in "cost" have no ratio.
    group: str
    row: str
    unit: str
    value: float

    @property
    def speed(self) -> float:
        """Higher is better."""
        return 1 / self.value if self.unit in ("s", "ms") else self.value


@dataclass
class Setup:
    comparison: str
    system: str
    run: int
    parts: list[str]
    weft: Path
    dir: Path
    results: Path
    version: str = ""

    @property
    def scratch(self) -> Path:
        """The system's data and logs."""
        return self.dir / "scratch"

    def to_json(self) -> str:
        return json.dumps(dataclasses.asdict(self), default=str)

    @staticmethod
    def from_json(text: str) -> "Setup":
        fields = json.loads(text)
        return Setup(**fields | {name: Path(fields[name]) for name in ("weft", "dir", "results")})

    def record(self, row: str, value: float, unit: str, group: str = "workload") -> None:
        figure = Figure(self.comparison, self.system, self.version, self.run, group, row, unit, value)
        with self.results.open("a") as results:
            results.write(json.dumps(dataclasses.asdict(figure)) + "\n")
        print(f"run {self.run}  {self.system:12}{row:58}{value:12,.2f} {unit}", file=sys.stderr)


def read_figures(path: Path) -> list[Figure]:
    figures = []
    for number, line in enumerate(path.read_text(encoding="utf-8-sig").splitlines(), 1):
        try:
            if line.strip():
                figures.append(Figure(**json.loads(line)))
        except (TypeError, ValueError) as error:
            raise ValueError(f"line {number} of {path} is not a figure of this benchmark: {error}") from None
    return figures
