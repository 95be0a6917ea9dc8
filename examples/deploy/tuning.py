"""Tune trials that share one object. The argument is its `data_dir`."""

import sys

import ray
from ray import tune

import rayraft


def trial(config):
    with rayraft.connect("kv") as kv:
        kv.put(f"score/{config['x']}", config["x"] ** 2)


ray.init()
kv = rayraft.start(rayraft.KeyValue, name="kv", data_dir=sys.argv[1], placement={"pool": "raft"})
tune.Tuner(trial, param_space={"x": tune.grid_search([2, 3])}).fit()
print("scores", kv.get("score/2"), kv.get("score/3"))
