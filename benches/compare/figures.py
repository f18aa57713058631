"""Medians, targets and verdicts, as plain data."""

import operator
import statistics

RELATIONS = {">=": operator.ge, "<=": operator.le, "<": operator.lt}


def figure(name, values, runs=()):
    """One side of a line. `runs` are the generator's reports behind the values."""
    cpu_us = [run["cpu_us_per_operation"] for run in runs if run.get("cpu_us_per_operation")]
    runs = [*runs, *(run["background"] for run in runs if "background" in run)]
    return {
        "name": name,
        "median": round(statistics.median(values), 3),
        "min": round(min(values), 3),
        "max": round(max(values), 3),
        "cpu_us": round(statistics.median(cpu_us), 2) if cpu_us else None,
        "failed": sum(run["errors"] + run["unsent"] for run in runs),
        "missed": sum(run["missed"] for run in runs),
        "error": next((run["error_example"] for run in runs if run["error_example"]), None),
    }


def rate(name, runs):
    return figure(name, [run["operations_per_second"] for run in runs], runs)


def latency_ms(name, runs, percentile="p99"):
    return figure(name, [run["latency_us"][percentile] / 1000 for run in runs], runs)


def line(work, unit, ours, peer=None, target=None, budget=None):
    """`target` is ">= 0.9x" for the ratio, or "< 2" for our figure. `budget` is a cell of the CPU table."""
    return {"work": work, "unit": unit, "ours": ours, "peer": peer, "target": target, "budget": budget}


def sides(measured):
    return [side for side in (measured["ours"], measured["peer"]) if side]


def ratio(measured):
    if "ratio" in measured:
        return measured["ratio"]
    peer = measured["peer"]
    return measured["ours"]["median"] / peer["median"] if peer and peer["median"] else None


def verdict(measured):
    if not measured["target"]:
        return "-"
    relation, text = measured["target"].split()
    bound = float(text.rstrip("x"))
    value = ratio(measured) if text.endswith("x") else measured["ours"]["median"]
    if value is None or any(side["failed"] for side in sides(measured)):
        return "no: operations failed"
    if any(side["missed"] for side in sides(measured)):
        return "no: reads missed"
    if RELATIONS[relation](value, bound):
        return "yes"
    return f"no: {abs(value / bound - 1) * 100:.1f} % {'under' if relation == '>=' else 'over'}"
