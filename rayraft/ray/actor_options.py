"""The Ray options of a group's nodes: what each one reserves, which labels it needs, and its runtime environment.

They are plain JSON values, which every version of rayraft and Ray can load. A ``runtime_env`` may hold secrets, so only
its keys are ever shown.
"""

import json
from collections.abc import Mapping
from typing import Any

import ray
from msgspec import structs
from ray.runtime_env import RuntimeEnv

from rayraft.errors import BadConfiguration
from rayraft.ray.machines.placement import RESOURCE_OF_OPTION, Placement

# Not ``num_cpus``: it is so common that three replicas of many classes would not fit a laptop.
CLASS_OPTIONS = ("num_gpus", "memory", "resources", "accelerator_type", "label_selector", "runtime_env")
ALLOWED_OPTIONS = ("num_cpus", *CLASS_OPTIONS)
ACCELERATOR_SHARE = 0.001  # what Ray reserves of the resource that stands for an ``accelerator_type``


def choose_actor_options(declared: Mapping[str, Any], given: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the options of ``@ray.remote`` that nodes get, replaced by the ``given`` ones. Raises BadConfiguration."""
    given = {} if given is None else given
    if not isinstance(given, Mapping):
        raise BadConfiguration(
            f'ray_actor_options must be a dict such as {{"num_gpus": 1}}, not {type(given).__name__}'
        )
    if unknown := [key for key in given if key not in ALLOWED_OPTIONS]:
        raise BadConfiguration(
            f"ray_actor_options cannot have {', '.join(map(repr, unknown))}. Use only {', '.join(ALLOWED_OPTIONS)}"
        )
    options = {key: declared[key] for key in CLASS_OPTIONS if key in declared} | dict(given)
    try:
        ray.remote(type("Probe", (), {})).options(**options)  # Ray checks them without a connection
        options["runtime_env"] = dict(RuntimeEnv(**options.get("runtime_env") or {}))
        options["runtime_env"].pop("_ray_commit", None)  # the group may outlive this version of Ray
        plain: dict[str, Any] = json.loads(json.dumps(options))
    except (ValueError, TypeError) as error:
        raise BadConfiguration(f"Ray rejected these ray_actor_options: {error}") from error
    if reserved := plain.get("resources") and plain["resources"].keys() & RESOURCE_OF_OPTION.values():
        raise BadConfiguration(f"resources cannot have {', '.join(sorted(reserved))}. Use num_cpus, num_gpus or memory")
    return {key: value for key, value in plain.items() if value}


def placement_for(rules: Placement, options: Mapping[str, Any]) -> Placement:
    """Return ``rules``, limited to the machines that can run an actor with these options."""
    resources = {name: options[key] for key, name in RESOURCE_OF_OPTION.items() if key in options}
    resources |= {name: amount for name, amount in options.get("resources", {}).items() if amount}
    if "accelerator_type" in options:
        resources[f"accelerator_type:{options['accelerator_type']}"] = ACCELERATOR_SHARE
    return structs.replace(rules, actor_resources=resources, actor_labels=options.get("label_selector", {}))


def without_secrets(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with only the keys of the ``runtime_env``."""
    return {key: sorted(value) if key == "runtime_env" else value for key, value in options.items()}


def merged_runtime_env(base: Mapping[str, Any], update: Mapping[str, Any]) -> dict[str, Any]:
    """Return ``base`` updated by Ray's rules, for an actor or a task that this process creates.

    It inherits the rest of this process's environment, but not its ``config``, which is therefore repeated.
    """
    config = ray.get_runtime_context().runtime_env.get("config")
    variables = {**base.get("env_vars", {}), **update.get("env_vars", {})}
    return {**({"config": config} if config else {}), **base, **update, "env_vars": variables}
