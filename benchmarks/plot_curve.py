"""Draw the latency-throughput plot from saved results.

python benchmarks/plot_curve.py RESULTS.json [--out PLOT.png]
"""

import json
from pathlib import Path
from typing import Annotated

import typer

from rayraft.bench.report.curve_plot import draw_curves


def main(
    results: Annotated[Path, typer.Argument(exists=True, dir_okay=False)],
    out: Path = Path("curve.png"),
) -> None:
    saved = json.loads(results.read_text(encoding="utf-8"))
    repeats = [repeat["curve"] for repeat in saved.get("repeats", ()) if "curve" in repeat]
    if not repeats:
        raise typer.BadParameter(f"{results} has no curve: write it with `rayraft bench --only curve --json FILE`")
    out.write_bytes(draw_curves(repeats))
    typer.echo(f"Plot: {out}")


if __name__ == "__main__":
    typer.run(main)
