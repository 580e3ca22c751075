"""Markdown tables of figures. A ratio compares figures of one run if it can, since a machine's speed varies."""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import geometric_mean, median

from figures import Figure

NAMES = {
    "weft": "Weft",
    "weft-tls": "with TLS, a policy and a quota",
    "weft-remote": "Weft, remote gateway",
    "glusterfs": "GlusterFS",
    "moosefs": "MooseFS",
    "minio": "MinIO",
}


@dataclass(frozen=True)
class Ratio:
    """The speed of `system` relative to the best of `others`."""

    title: str
    system: str
    others: tuple[str, ...]

    def by_run(self, row: Sequence[Figure]) -> list[float]:
        ratios = []
        for own in (figure for figure in row if figure.system == self.system and figure.group != "cost"):
            speeds = []
            for system in self.others:
                theirs = [other for other in row if other.system == system]
                nearest = min(theirs, key=lambda other: abs(other.run - own.run), default=None)
                speeds += [nearest.speed] if nearest else []
            if speeds:
                ratios.append(own.speed / max(speeds))
        return ratios


RATIOS = {
    "files": [
        Ratio("to the better peer", "weft", ("glusterfs", "moosefs")),
        Ratio("TLS to the better peer", "weft-tls", ("glusterfs", "moosefs")),
    ],
    "s3": [Ratio("to MinIO", "weft", ("minio",)), Ratio("remote to MinIO", "weft-remote", ("minio",))],
}


def number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def spread(ratios: Sequence[float]) -> str:
    if len(ratios) < 2:
        return "".join(map(number, ratios))
    return f"{number(median(ratios))} ({number(min(ratios))} to {number(max(ratios))})"


def line(cells: Sequence[str]) -> str:
    return "| " + " | ".join(cells) + " |"


def table(comparison: str, figures: Sequence[Figure]) -> str:
    rows: dict[str, list[Figure]] = defaultdict(list)
    for figure in sorted(figures, key=lambda figure: (figure.group != "workload", figure.group == "cost")):
        rows[f"{figure.row} ({figure.unit})"].append(figure)
    systems = [system for system in NAMES if any(figure.system == system for figure in figures)]
    ratios = [ratio for ratio in RATIOS.get(comparison, []) if any(map(ratio.by_run, rows.values()))]

    lines = [line(["work", *(NAMES[system] for system in systems), *(ratio.title for ratio in ratios)])]
    lines.append("|---|" + "---:|" * (len(systems) + len(ratios)))
    for name, row in rows.items():
        values = [[figure.value for figure in row if figure.system == system] for system in systems]
        medians = [number(median(some)) if some else "" for some in values]
        lines.append(line([name, *medians, *(spread(ratio.by_run(row)) for ratio in ratios)]))

    workload = [row for row in rows.values() if row[0].group == "workload"]
    if ratios and len(workload) > 1:
        per_row = [[median(some) for some in map(ratio.by_run, workload) if some] for ratio in ratios]
        means = [f"**{number(geometric_mean(some))}**" if some else "" for some in per_row]
        lines.append(line([f"**geometric mean of the first {len(workload)} rows**", *[""] * len(systems), *means]))

    versions = ", ".join(dict.fromkeys(figure.version for figure in figures))
    runs = max(sum(figure.system == system for figure in row) for row in rows.values() for system in systems)
    method = "One run." if runs == 1 else f"Medians of {runs} runs; a ratio also has its lowest and its highest value."
    return "\n".join([*lines, "", f"{method} Versions: {versions}."])


def tables(figures: Sequence[Figure]) -> str:
    if not figures:
        raise ValueError("there are no figures")
    comparisons = dict.fromkeys(figure.comparison for figure in figures)
    return "\n\n".join(table(name, [figure for figure in figures if figure.comparison == name]) for name in comparisons)
