"""Plot latency against throughput. The input is the JSON of a run, so stored results can be redrawn."""

from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any, Final, NamedTuple

from rayraft.bench.load.bottleneck import MAX_LATE_FRACTION
from rayraft.bench.report.metrics import Unit
from rayraft.lab.plot_style import COLORS, TEXT_COLOR, figure_to_png, format_axis, new_figure, style_axes
from rayraft.util.text import counted

SIZE_COLORS: Final = (COLORS[0], COLORS[2], COLORS[3], COLORS[1], COLORS[4])
PERCENTILES: Final = ("p50", "p99")
LINEAR_RANGE_FACTOR: Final = 10  # use a log scale for throughput when it spans more than this factor


class Point(NamedTuple):
    achieved: float
    latency: dict[str, float]  # only the percentiles that have enough samples
    samples: int
    saturated: bool


def describe_size(nodes: int, machines: int) -> str:
    """Return the size of a group, with the number of its machines if they are shared."""
    shared = f" on {counted(machines, 'machine')}" if 0 < machines < nodes else ""
    return counted(nodes, "node") + shared


def is_generator_limited(result: Mapping[str, Any]) -> bool:
    """Return whether the load generator was the bottleneck. Older results only have the number of late calls."""
    sent = result["latency"]["count"] + sum(result["errors"].values())
    return bool(result.get("generator_limited") or result["late"] > MAX_LATE_FRACTION * sent)


def points_until_saturation(repeats: Sequence[Sequence[Mapping[str, Any]]]) -> list[Point]:
    """Return the medians over the repeats in order of offered load, ending at saturation.

    Each repeat lists its results from the lowest offered load up. Throughput can drop beyond saturation, and joining
    such points would suggest that latency falls as throughput rises. A result that the load generator limited is left
    out, and so is the whole point unless most of its results remain.
    """
    points: list[Point] = []
    for step in range(max(map(len, repeats))):
        results = [repeat[step] for repeat in repeats if step < len(repeat)]
        # A repeat that ended before this step counts as saturated.
        unsaturated = [one for one in results if not one.get("saturated")]
        saturated = len(unsaturated) <= len(repeats) / 2
        valid = [one for one in results if not is_generator_limited(one)]
        if len(valid) > len(results) / 2:
            point = _median_point(valid, saturated)
            highest_so_far = points[-1].achieved if points else 0
            if point.achieved > highest_so_far:
                points.append(point)
        if saturated:
            break
    return points


def _median_point(results: Sequence[Mapping[str, Any]], saturated: bool) -> Point:
    """Combine the results of one offered load. A percentile that none of them has is left out."""
    achieved = median(one["achieved"] for one in results)
    latency = {}
    for percentile in PERCENTILES:
        values = [one["latency"][percentile] for one in results]
        measured = [value for value in values if value is not None]
        if measured:
            latency[percentile] = median(measured)
    calls = sum(one["latency"]["count"] for one in results)
    return Point(achieved, latency, calls, saturated)


def draw_curves(repeats: Sequence[Mapping[str, Any]]) -> bytes:
    """Return a PNG of the `curve` section, given that section's JSON in each repeat."""
    steps: dict[tuple[str, int], list[Any]] = {}
    labels: dict[tuple[str, int], str] = {}
    for repeat in repeats:
        for curve in repeat["curves"]:
            system, nodes = key = curve["system"], curve["nodes"]
            steps.setdefault(key, []).append(curve["points"])
            name = repeat.get("versions", {}).get(system, system).replace(" Version:", "")
            labels[key] = f"{name}, {describe_size(nodes, curve.get('machines', 0))}"
    curves = {key: points_until_saturation(each) for key, each in steps.items()}
    results = [one for each in steps.values() for repeat in each for one in repeat]
    return _draw(curves, labels, repeats[0]["value_size"], any(map(is_generator_limited, results)))


def draw_offered(sizes: Mapping[int, Sequence[Mapping[str, Any]]]) -> bytes:
    """Return a PNG of the `open-loop` section, given that section's JSON for each group size in each repeat."""
    curves = {
        ("rayraft", nodes): points_until_saturation([repeat["steps"] for repeat in repeats])
        for nodes, repeats in sizes.items()
    }
    labels = {key: f"rayraft, {counted(key[1], 'node')}" for key in curves}
    runs = [repeat for repeats in sizes.values() for repeat in repeats]
    limited = any(is_generator_limited(one) for run in runs for one in run["steps"])
    return _draw(curves, labels, runs[0]["value_size"], limited)


def _draw(
    curves: Mapping[tuple[str, int], Sequence[Point]],
    labels: Mapping[tuple[str, int], str],
    value_size: int,
    limited: bool,
) -> bytes:
    drawing = new_figure(10, 4.8, f"Latency against throughput: open-loop puts, {value_size}-byte values")
    colors = dict(zip(sorted({nodes for _, nodes in curves}), SIZE_COLORS, strict=False))
    every = [point for points in curves.values() for point in points]
    rates, counts = [point.achieved for point in every] or [1.0], [point.samples for point in every] or [0]
    panels = drawing.subplots(1, len(PERCENTILES), sharex=True, sharey=True)
    for axes, percentile in zip(panels, PERCENTILES, strict=True):
        for (system, nodes), points in curves.items():
            shown, ours = [point for point in points if percentile in point.latency], system == "rayraft"
            axes.plot(
                [point.achieved for point in shown],
                [point.latency[percentile] for point in shown],
                "o-" if ours else "s--",
                color=colors[nodes],
                markerfacecolor=colors[nodes] if ours else "white",
                markersize=3.5,
                linewidth=1.6 if ours else 1.1,
                label=labels[system, nodes] + ("" if points else " (no valid points)"),
            )
        axes.set_title(f"{percentile} latency: lower is better", loc="left", fontsize=10, color=TEXT_COLOR)
        axes.set_xlabel("Achieved throughput (ops/s)", color=TEXT_COLOR)
        style_axes(axes)
    first = panels[0]
    if any(point.latency for point in every):
        first.set_yscale("log")
    format_axis(first.yaxis, Unit.SECONDS.display)
    if max(rates) > LINEAR_RANGE_FACTOR * min(rates):
        first.set_xscale("log")
    format_axis(first.xaxis, Unit.COUNT.display)
    note = f"{min(counts):,} to {max(counts):,} samples per point"
    if limited:
        note += "; loads at which a load generator was the bottleneck are left out, so a curve may end early"
    elif any(point.saturated for point in every):
        note += "; curves end at saturation"
    legend: dict[str, Any] = {"ncols": len(colors), "frameon": False, "fontsize": 9, "title_fontsize": 8}
    drawing.legend(*first.get_legend_handles_labels(), loc="outside lower center", title=note, **legend)
    return figure_to_png(drawing)
