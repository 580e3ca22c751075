"""The wording of comparisons."""


def ratio(before_s: float, after_s: float) -> str:
    return f"{after_s / before_s:.2f} times ({before_s * 1000:,.1f} and {after_s * 1000:,.1f} ms)"


def growth_of(what: str, unit: str, cpu_s: dict[int, float]) -> tuple[str, str]:
    """`cpu_s` has the CPU time at two sizes."""
    small, large = sorted(cpu_s)
    return f"CPU time of {what}, from {small:,} to {large:,} {unit}", ratio(cpu_s[small], cpu_s[large])
