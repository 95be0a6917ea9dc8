"""Identify a workflow's runtime environment, preserve it after its job exits, and recreate it.

Environments may hold secrets. They are saved only in the Ray head's key-value store, which already has them, and never
appear in a message. That store and package pinning are private Ray APIs. Without them, `preserve_environment` returns
False and the workers stay alive to hold the environment.
"""

import hashlib
import json
import os
import pickle
import re
import subprocess
import sys
import uuid
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from typing import Any, Final

import ray
from ray.job_config import JobConfig

from rayraft.ray import private

KV_NAMESPACE: Final = "rayraft-environments"  # a namespace in Ray's key-value store
PACKAGE_PIN_SECONDS: Final = 900  # how long Ray keeps a package that no job or actor refers to
HASH_ROUNDS: Final = 20_000  # the key is stored on disk, and must not make a secret easy to guess
KEY_SEPARATOR: Final = "_"  # between the two hashes of a key
LAUNCHER_JOB_TIMEOUT_SECONDS: Final = 120.0
LAUNCHER_WORKING_DIR: Final = os.sep  # the launcher's working directory, which Ray adds to the job's import path
SETUP_HOOK_PREFIX: Final = "ray_runtime_env_func::"  # marks a setup hook that Ray deletes together with its job
SESSION_DIRECTORY_PATTERN: Final = re.compile(rb'(?<=")[^"]*/runtime_resources/')  # differs between Ray clusters
# These make `ray.init` add to the runtime environment.
INHERITED_VARIABLES: Final = ("RAY_JOB_CONFIG_JSON_ENV_VAR", "RAY_RUNTIME_ENV_HOOK", "RAY_NAMESPACE")


@dataclass(frozen=True, repr=False)
class Environment:
    """The environment that a Ray task inherits from the process that submits it."""

    runtime_env: dict[str, Any]
    import_path: list[str]  # the directories of the job's driver
    namespace: str | None  # None for an anonymous namespace

    @classmethod
    def current(cls) -> Environment:
        context = ray.get_runtime_context()
        import_path = [path for path in dict.fromkeys(private.driver_import_path()) if path != LAUNCHER_WORKING_DIR]
        return cls(dict(context.runtime_env), import_path, _explicit_namespace(context.namespace))

    def serialize(self) -> bytes:
        return json.dumps(asdict(self), sort_keys=True).encode()

    def key(self, group: str) -> str:
        """Return the key of this environment's worker pool, which is the same in every job and Ray cluster.

        Its second part omits the import path, which differs between the programs of one deployment. That part is
        salted with the first, so that a copy of the group can check it under any name.
        """
        first = _hash(self.serialize(), group)
        return first + KEY_SEPARATOR + self._hash_without_import_path(first)

    def can_replace(self, lost_key: str) -> bool:
        """Return whether this environment may take over the runs of a lost one, because only the import paths differ.

        A stored key of one part does not describe the environment, so its runs continue in any.
        """
        first, _, second = lost_key.partition(KEY_SEPARATOR)
        return not second or second == self._hash_without_import_path(first)

    def _hash_without_import_path(self, salt: str) -> str:
        return _hash(replace(self, import_path=[]).serialize(), salt)

    @property
    def packages(self) -> list[str]:
        """The URIs of this environment's packages on the Ray head."""
        uris = [self.runtime_env.get("working_dir"), *(self.runtime_env.get("py_modules") or ())]
        return [uri for uri in uris if isinstance(uri, str) and uri.startswith("gcs://")]

    @property
    def outlives_job(self) -> bool:
        return not any(value.startswith(SETUP_HOOK_PREFIX) for value in self.runtime_env.get("env_vars", {}).values())


@lru_cache(maxsize=16)
def _hash(serialized: bytes, salt: str) -> str:
    portable = SESSION_DIRECTORY_PATTERN.sub(b"", serialized)
    return hashlib.pbkdf2_hmac("sha256", portable, f"rayraft/{salt}".encode(), HASH_ROUNDS, 8).hex()


def _explicit_namespace(namespace: str) -> str | None:
    try:
        uuid.UUID(namespace)
    except ValueError:
        return namespace
    return None


# --- preserving -------------------------------------------------------------------------------------------------------


def preserve_environment(group: str, pool: str, environment: Environment) -> bool:
    """Save an environment and pin its packages for `PACKAGE_PIN_SECONDS`. Return whether it can be recreated."""
    key = f"{group}:{pool}".encode()
    return (
        environment.outlives_job
        and all(private.pin_package(uri, PACKAGE_PIN_SECONDS) for uri in environment.packages)
        and private.try_kv_store("put", key, environment.serialize(), namespace=KV_NAMESPACE) is not None
    )


def find_environment(group: str, pool: str) -> Environment | None:
    """Return a pool's environment, or None if this Ray cluster lacks it or one of its packages.

    A failure to reach the Ray head is raised, because it does not mean that the environment is lost.
    """
    if not (data := private.call_kv_store("get", f"{group}:{pool}".encode(), namespace=KV_NAMESPACE)):
        return None
    try:
        environment = Environment(**json.loads(data))
    except TypeError:  # saved by a version with other fields
        return None
    return environment if all(private.call_kv_store("exists", uri) for uri in environment.packages) else None


def pools_with_saved_environment(group: str) -> set[str]:
    keys = private.call_kv_store("list", f"{group}:".encode(), namespace=KV_NAMESPACE) or ()
    return {key.decode().rpartition(":")[2] for key in keys}


def discard_environment(group: str, pool: str) -> None:
    private.call_kv_store("del", f"{group}:{pool}".encode(), namespace=KV_NAMESPACE)


# --- recreating -------------------------------------------------------------------------------------------------------


def create_in_environment(environment: Environment, create: Callable[[dict[str, Any]], None]) -> None:
    """Call ``create(runtime_env)`` such that the detached actors it creates get exactly this environment.

    Ray merges an actor's environment into its creator's and cannot remove anything. Unless this process already has the
    environment, the call therefore runs in a new Ray job with an empty one. Raises ChildProcessError if that job fails.
    """
    if environment == Environment.current():
        create({})
        return
    variables = {name: value for name, value in os.environ.items() if name not in INHERITED_VARIABLES}
    variables |= {"PYTHONPATH": os.pathsep.join(filter(None, sys.path)), "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0"}
    payload = pickle.dumps((ray.get_runtime_context().gcs_address, environment, create))
    command = [sys.executable, "-c", f"import {__name__} as module; module.launcher_main()"]
    try:  # discard the output, because Ray's errors quote the environment
        subprocess.run(
            command,
            input=payload,
            env=variables,
            cwd=LAUNCHER_WORKING_DIR,
            capture_output=True,
            timeout=LAUNCHER_JOB_TIMEOUT_SECONDS,
            check=True,
        )
    except subprocess.SubprocessError as error:
        raise ChildProcessError(f"the Ray job that creates workflow workers failed: {error}") from None


def launcher_main() -> None:
    """Run the Ray job started by `create_in_environment`."""
    address, environment, create = pickle.load(sys.stdin.buffer)
    config = JobConfig()
    private.set_driver_import_path(config, environment.import_path)
    ray.init(address, namespace=environment.namespace, job_config=config, log_to_driver=False)
    create(environment.runtime_env)
    ray.shutdown()
