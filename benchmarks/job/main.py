"""Measure the latency-throughput curve as a Ray job. An autoscaled cluster grows to one machine per node.

ray job submit --runtime-env benchmarks/job/env.yaml -- python main.py DATA_DIR [--nodes 3,5,7] [--seconds N]
"""

import json

import typer

import rayraft


def main(data_dir: str, nodes: str = "3,5,7", seconds: float = 8, repeats: int = 1) -> None:
    result = rayraft.benchmark("curve", nodes=nodes, seconds=seconds, repeats=repeats, data_dir=data_dir)
    print(result)
    # A job's files stay on the cluster, so the results go to its log.
    print("RESULTS", json.dumps(result.as_json(), default=str))
    if result.broken:
        raise SystemExit(result.complaint)


if __name__ == "__main__":
    typer.run(main)
