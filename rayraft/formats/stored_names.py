"""The names under which stored data knows rayraft's modules, classes and functions, where they have changed since.

Pickles and stored source contain such names, and `rayraft.formats.importer` resolves them. Hashes contain them too, so
a class or function is always hashed under the name that it was first released with (`hashed_name`).

To move a released module, add a row to `MOVED`. To move or rename one class or function, add a row to `MOVED_MEMBERS`.
The tables map stored names to current ones, relative to the package.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from importlib import import_module
from typing import Any

# The module of a script's classes in what the `multiprocessing` workers of rayraft 2.0 and earlier stored. Their
# pickles load as they are, because `multiprocessing` makes this name an alias of ``__main__``.
OLDER_WORKER_SCRIPT = "__mp_main__"
_hashed_script_name = ContextVar("rayraft_hashed_script_name", default="__main__")

# Modules that have moved as a whole. What they define is hashed under the stored name.
MOVED = {
    "archive.audit": "archive.upload.audit",
    "archive.background": "archive.upload.background",
    "archive.retention": "archive.upload.retention",
    "archive.snapshot_policy": "archive.upload.snapshot_policy",
    "archive.snapshot_upload": "archive.upload.snapshot_upload",
    "archive.source": "archive.upload.source",
    "archive.tuning": "archive.upload.tuning",
    "archive.writer": "archive.upload.writer",
    "backoff": "util.backoff",
    "buffers": "util.buffers",
    "client.download": "client.requests.download",
    "client.identity": "client.process.identity",
    "client.interrupts": "client.process.interrupts",
    "client.lane": "client.requests.lane",
    "client.leader": "client.requests.leader_discovery",
    "client.node_errors": "client.requests.node_errors",
    "client.ordering": "client.requests.ordering",
    "client.owner": "client.process.owner",
    "client.pacing": "client.requests.pacing",
    "client.pipeline": "client.requests.pipeline",
    "client.polls": "client.watches.polls",
    "client.pool": "client.process.pool",
    "client.process_exit": "client.process.process_exit",
    "client.provider": "client.process.provider",
    "client.retry": "client.requests.retry",
    "client.shared": "client.process.shared_clients",
    "client.uptime": "util.uptime",
    "client.watch": "client.watches.watch",
    "connecting.remote": "gateway.handles",
    "console": "util.console",
    "coordination.cron": "workflows.cron",
    "coordination.flow": "workflows.flow",
    "coordination.flows": "workflows.flows",
    "coordination.gathering": "workflows.gathering",
    "coordination.journal": "coordination.workflow_scope",
    "coordination.ledger": "coordination.progress",
    "coordination.meetings": "coordination.barriers",
    "coordination.outcomes": "workflows.outcomes",
    "coordination.patches": "workflows.patches",
    "coordination.paused": "workflows.paused_runs",
    "coordination.pauses": "workflows.waits",
    "coordination.replay.activity": "workflows.engine.activity",
    "coordination.replay.attempts": "workflows.engine.attempts",
    "coordination.replay.attributes": "workflows.values.attributes",
    "coordination.replay.backend": "workflows.engine.backend",
    "coordination.replay.batches": "workflows.effects.batches",
    "coordination.replay.calls": "workflows.engine.step_calls",
    "coordination.replay.cancellation": "workflows.engine.cancellation",
    "coordination.replay.changes": "workflows.values.mutations",
    "coordination.replay.children": "workflows.effects.children",
    "coordination.replay.classes": "workflows.values.classes",
    "coordination.replay.code": "workflows.values.code",
    "coordination.replay.execution": "workflows.engine.execution",
    "coordination.replay.failures": "workflows.engine.failures",
    "coordination.replay.gate": "workflows.engine.replay_gate",
    "coordination.replay.grants": "workflows.effects.grants",
    "coordination.replay.history": "workflows.engine.history",
    "coordination.replay.holdings": "workflows.effects.holdings",
    "coordination.replay.identity": "workflows.values.call_identity",
    "coordination.replay.inbox": "workflows.effects.inbox",
    "coordination.replay.loop": "workflows.engine.event_loop",
    "coordination.replay.objects": "workflows.effects.object_calls",
    "coordination.replay.progress": "workflows.engine.progress",
    "coordination.replay.queries": "workflows.effects.queries",
    "coordination.replay.rebinding": "workflows.values.rebinding",
    "coordination.replay.recording": "workflows.engine.recording",
    "coordination.replay.releases": "workflows.effects.releases",
    "coordination.replay.remote": "workflows.engine.remote_steps",
    "coordination.replay.results": "workflows.engine.results",
    "coordination.replay.rules": "workflows.engine.rules",
    "coordination.replay.runtime": "workflows.engine.runtime",
    "coordination.replay.suspension": "workflows.engine.suspension",
    "coordination.replay.worker": "workflows.engine.worker",
    "coordination.run_upgrade": "workflows.run_upgrade",
    "coordination.schedules": "workflows.schedules",
    "coordination.spill_storage": "workflows.spill_storage",
    "coordination.steps": "workflows.steps",
    "lab.bench.benchmark": "bench.benchmark",
    "lazy": "util.lazy",
    "machine.apply_context": "machine.api.apply_context",
    "machine.archived_calls": "machine.wire.archived_calls",
    "machine.arguments": "machine.pickling.arguments",
    "machine.code.by_value": "machine.pickling.by_value",
    "machine.code.cloudpickle_private": "machine.pickling.cloudpickle_private",
    "machine.code.packages": "machine.checks.packages",
    "machine.code.portable": "machine.pickling.portable",
    "machine.code.unpicklable": "machine.pickling.unpicklable",
    "machine.code.unpickling": "machine.pickling.unpickling",
    "machine.determinism": "machine.checks.determinism",
    "machine.determinism_child": "machine.checks.determinism_child",
    "machine.digest": "machine.hashing.digest",
    "machine.digest_content": "machine.hashing.content",
    "machine.digest_enums": "machine.hashing.enums",
    "machine.digest_graph": "machine.hashing.graph",
    "machine.digest_tags": "machine.hashing.tags",
    "machine.feed": "machine.api.change_feed",
    "machine.fidelity.arrays": "machine.pickling.fidelity.arrays",
    "machine.fidelity.constants": "machine.pickling.fidelity.constants",
    "machine.fidelity.deferred": "machine.pickling.fidelity.deferred",
    "machine.fidelity.fallback": "machine.pickling.fidelity.fallback",
    "machine.fidelity.identity": "machine.pickling.fidelity.identity",
    "machine.fidelity.losses": "machine.pickling.fidelity.losses",
    "machine.fidelity.reducer": "machine.pickling.fidelity.reducer",
    "machine.fidelity.regions": "machine.pickling.fidelity.regions",
    "machine.fidelity.subclasses": "machine.pickling.fidelity.subclasses",
    "machine.fidelity.survey": "machine.pickling.fidelity.survey",
    "machine.fidelity.tensors": "machine.pickling.fidelity.tensors",
    "machine.foreign": "machine.pickling.external_objects",
    "machine.fragments": "machine.wire.fragments",
    "machine.generators": "machine.pickling.random_generators",
    "machine.global_generators": "machine.pickling.global_generators",
    "machine.marks": "machine.api.decorators",
    "machine.moment": "machine.api.context",
    "machine.oversized": "machine.wire.large_results",
    "machine.parting": "machine.sharding.by_key",
    "machine.parts": "machine.pickling.buffer_streams",
    "machine.pickling.out_of_band": "durable_actors.out_of_band",
    "machine.pickling.waitables": "durable_actors.waitables",
    "machine.pieces": "machine.wire.chunks",
    "machine.query_guard": "machine.checks.query_check",
    "machine.recursion": "machine.pickling.recursion",
    "machine.requests": "machine.wire.requests",
    "machine.routes": "machine.sharding.routes",
    "machine.routing_table": "machine.sharding.routing_table",
    "machine.services": "machine.api.services",
    "machine.shards": "machine.sharding.shard",
    "machine.spare_polls": "machine.wire.spare_polls",
    "machine.state": "machine.pickling.state",
    "machine.steps": "machine.wire.spans",
    "machine.timers": "machine.api.timers",
    "machine.yielding": "machine.pickling.yielding_reader",
    "parameters": "util.parameters",
    "per_process": "util.per_process",
    "portability": "util.portability",
    "procfs": "util.procfs",
    "ray.autoscaler": "ray.machines.autoscaler",
    "ray.binding": "ray.discovery.binding",
    "ray.cluster": "ray.admin.cluster",
    "ray.draining": "ray.machines.draining",
    "ray.ends": "ray.machines.process_exits",
    "ray.flows": "workflows.on_ray.workers",
    "ray.founding": "ray.startup.initial_class",
    "ray.front_actor": "front_actor.actor",
    "ray.front_outages": "front_actor.outages",
    "ray.front_retries": "front_actor.retries",
    "ray.gateway": "gateway.actor",
    "ray.ground": "ray.machines.storage_checks",
    "ray.group_status": "ray.admin.group_status",
    "ray.leases": "ray.process.directory_lease",
    "ray.machine_tasks": "ray.machines.machine_tasks",
    "ray.names": "ray.discovery.names",
    "ray.offers": "ray.discovery.link_offers",
    "ray.operate.actors": "ray.admin.actors",
    "ray.operate.archive": "ray.admin.archive",
    "ray.operate.backup": "ray.admin.backup",
    "ray.operate.backup_urls": "ray.admin.backup_urls",
    "ray.operate.deadlines": "ray.admin.deadlines",
    "ray.operate.environments": "ray.admin.environments",
    "ray.operate.events": "ray.admin.events",
    "ray.operate.group": "ray.admin.group",
    "ray.operate.installed": "ray.machines.installation_check",
    "ray.operate.locations": "ray.admin.locations",
    "ray.operate.members": "ray.admin.membership",
    "ray.operate.notices": "ray.admin.notices",
    "ray.operate.provisioning": "ray.machines.provisioning",
    "ray.operate.relocation": "ray.admin.relocation",
    "ray.operate.repairing": "ray.admin.poison_commands",
    "ray.operate.rolling": "ray.admin.scale_and_restart",
    "ray.operate.stop_snapshots": "ray.admin.stop_snapshots",
    "ray.operate.upgrades": "ray.admin.upgrades",
    "ray.placement": "ray.machines.placement",
    "ray.predecessors": "ray.startup.predecessors",
    "ray.reconcile": "ray.control.reconcile",
    "ray.registry": "ray.discovery.registry",
    "ray.resolver": "ray.discovery.resolver",
    "ray.restore": "ray.startup.restore",
    "ray.scheduling": "ray.machines.scheduling",
    "ray.shard_liveness": "ray.process.shard_liveness",
    "ray.starting": "ray.startup.start",
    "ray.status_display": "ray.admin.status_display",
    "ray.supervision": "ray.control.policy",
    "ray.supervisor": "ray.control.supervisor",
    "ray.survey": "ray.machines.disk_survey",
    "ray.survey_tasks": "ray.machines.survey_tasks",
    "replica.call_by_call": "replica.faults.call_by_call",
    "replica.checkpointer": "replica.snapshots.checkpointer",
    "replica.compaction": "replica.snapshots.compaction",
    "replica.compaction_policy": "replica.snapshots.compaction_policy",
    "replica.disk_guard": "replica.faults.disk_guard",
    "replica.divergence": "replica.faults.divergence",
    "replica.divergence_check": "replica.faults.divergence_check",
    "replica.durations": "replica.histograms",
    "replica.forked": "replica.memory.forked",
    "replica.halting": "replica.faults.halting",
    "replica.headroom": "replica.memory.headroom",
    "replica.health": "replica.faults.health",
    "replica.heap": "replica.memory.heap",
    "replica.liveness": "replica.client_liveness",
    "replica.locality": "replica.leader_locality",
    "replica.logtime": "replica.log_time",
    "replica.pausing": "replica.memory.pausing",
    "replica.planned_snapshots": "replica.snapshots.planned_snapshots",
    "replica.querying": "replica.queries.query_runner",
    "replica.reading": "replica.queries.read_path",
    "replica.repair_decision": "replica.faults.repair_decision",
    "replica.replay_check": "replica.faults.replay_check",
    "replica.snapshot_exchange": "replica.snapshots.exchange",
    "replica.snapshotter": "replica.snapshots.snapshotter",
    "replica.spool": "replica.queries.spool",
    "replica.stalls": "replica.queries.stalls",
    "replica.standby": "replica.queries.standby_thread",
    "replica.state_reader": "replica.memory.state_reader",
    "replica.transfer": "replica.snapshots.transfer",
    "replica.transfer_window": "replica.snapshots.transfer_window",
    "replica.trial_load": "replica.snapshots.trial_load",
    "replica.watchdog": "replica.faults.watchdog",
    "replica.watching": "replica.queries.watches",
    "storage.host_watermark": "storage.guards.host_watermark",
    "storage.identity": "storage.guards.identity",
    "storage.incoming": "storage.snapshot.incoming_files",
    "storage.large_rows": "storage.state.large_rows",
    "storage.lease": "storage.guards.directory_lease",
    "storage.lineage": "storage.guards.lineage",
    "storage.lineage_store": "storage.guards.lineage_store",
    "storage.locking": "storage.log.locking",
    "storage.log_fragments": "storage.log.intact_writes",
    "storage.manifest": "storage.snapshot.manifest",
    "storage.preflight": "storage.log.preflight",
    "storage.provenance": "storage.guards.provenance",
    "storage.reclaiming": "storage.state.compaction",
    "storage.records": "storage.log.records",
    "storage.rocks": "storage.log.rocks_store",
    "storage.rocks_logs": "storage.log.wal_files",
    "storage.rocks_open": "storage.log.rocks_open",
    "storage.rules": "storage.log.invariants",
    "storage.scrub": "storage.log.scrub",
    "storage.snapshot_format": "storage.snapshot.file_format",
    "storage.snapshot_inbox": "storage.snapshot.inbox",
    "storage.snapshots": "storage.snapshot.file_store",
    "storage.state_db": "storage.state.state_db",
    "storage.sync_watermark": "storage.log.sync_watermark",
    "storage.tail": "storage.log.torn_tail",
}

# Packages that have moved with all their modules. A row of another table takes precedence.
MOVED_PACKAGES = {
    "ray.durable": "durable_actors",
    "ray.workflows": "workflows.on_ray",
}

# Modules whose contents have joined another module. What that module defines is hashed under its own name, except for
# the rows of `MOVED_MEMBERS`.
MERGED = {
    "client.awaiting": "client.results",
    "client.coalescing": "client.requests.lane",
    "client.direct": "client.requests.pipeline",
    "client.sharded": "sharding.handle",
    "client.shutdown": "client.client",
    "client.uwsgi_host": "client.process.process_exit",
    "coordination.replay.deduplication": "workflows.effects.object_calls",
    "coordination.replay.ending": "workflows.engine.worker",
    "links.exclusive": "links.link",
    "machine.attributes": "machine.code.migration",
    "machine.class_state": "machine.code.class_state",
    "machine.classes": "machine.code.classes",
    "machine.code.field_conflicts": "machine.code.compatibility",
    "machine.digest_tensors": "machine.hashing.digest",
    "machine.error_text": "machine.calls",
    "machine.former": "machine.code.former_names",
    "machine.memo": "machine.pickling.recursion",
    "machine.timer_target": "machine.api.context",
    "machine.travelling": "machine.pickling.by_value",
    "raft.configurations": "raft.log",
    "ray.client.cancellation": "ray.client.exit_hooks",
    "ray.connecting": "connecting",
    "ray.hosting.handle": "ray.process.hosting.handle",
    "ray.hosting.host": "ray.process.hosting.host",
    "ray.process.host_watermark": "ray.process.directory_lease",
    "ray.process.hosting.tombstones": "ray.process.hosting.host",
    "ray.sharding.removed": "ray.sharding.resharding",
    "ray.startup.construction": "ray.startup.launch",
    "ray.startup.exit_snapshots": "ray.startup.group",
    "ray.startup.object_id": "ray.startup.launch",
    "ray.startup.probation": "ray.startup.launch",
    "ray.startup.start_warnings": "ray.startup.plan",
    "replica.lowmemory": "replica.snapshots.snapshotter",
    "sharding.alignment": "sharding.startup",
    "storage.empty_ranges": "storage.state.state_db",
    "storage.leftovers": "storage.guards.identity",
    "storage.sync_thread": "storage.log.rocks_store",
}

# Classes and functions that have moved or been renamed on their own. They are hashed under the stored name.
MOVED_MEMBERS = {
    "client.sharded:ShardedHandle": "sharding.handle:ShardedHandle",
    "client.sharded:ShardedObject": "sharding.handle:ShardedObject",
    "client.sharded:_rebuild": "sharding.handle:_rebuild",
    "machine.attributes:NewAttributes": "machine.code.migration:NewAttributes",
    "machine.class_state:WithClassState": "machine.code.class_state:WithClassState",
    "machine.classes:Upgraded": "machine.code.classes:Upgraded",
    "machine.code:Code": "machine.code.fingerprint:Code",
    "machine.former:formerly": "machine.code.former_names:renamed_from",
    "machine.moment:after_end": "machine.api.context:on_process_exit",
    "machine.travelling:make_cached": "machine.pickling.by_value:make_cached",
    "ray.cluster:Passed": "ray.client.passed:Passed",
    "ray.connecting:connect": "connecting:connect",
    "ray.durable.values:load_reference": "ray.durable.references:load_reference",
    "ray.durable.values:the_actor": "ray.durable.reducers:the_actor",
    "ray.ground:Holder": "ray.machines.storage_checks:DirectoryUser",
    "ray.hosting.handle:HostedNode": "ray.process.hosting.handle:HostedNode",
    "ray.hosting.host:Host": "ray.process.hosting.host:Host",
    "ray.sharding:ShardedCluster": "ray.sharding.cluster:ShardedCluster",
    "ray.sharding:_connect_group": "ray.sharding.cluster:_connect_group",
    "ray.survey:Found": "ray.machines.disk_survey:NodeDirectory",
}

# Packages that have no folder any more. They import as empty packages, so that the names below them resolve.
REMOVED_PACKAGES = {"coordination.replay", "lab.bench", "machine.fidelity", "ray.hosting", "ray.operate"}


def _member(row: str) -> tuple[str, str]:
    module, name = row.split(":")
    return f"rayraft.{module}", name


_CURRENT_MODULES = {f"rayraft.{stored}": f"rayraft.{current}" for stored, current in (MOVED | MERGED).items()}
_STORED_MODULES = {f"rayraft.{current}": f"rayraft.{stored}" for stored, current in MOVED.items()}
_CURRENT_MEMBERS = {_member(stored): _member(current) for stored, current in MOVED_MEMBERS.items()}
_STORED_MEMBERS = {current: stored for stored, current in _CURRENT_MEMBERS.items()}
_CURRENT_PACKAGES = {f"rayraft.{stored}": f"rayraft.{current}" for stored, current in MOVED_PACKAGES.items()}
_STORED_PACKAGES = {current: stored for stored, current in _CURRENT_PACKAGES.items()}
_REMOVED_PACKAGES = {f"rayraft.{stored}" for stored in (*REMOVED_PACKAGES, *MOVED_PACKAGES)}


def _renamed(module: str, modules: dict[str, str], packages: dict[str, str]) -> str:
    if module in modules:
        return modules[module]
    package, _, name = str(module).rpartition(".")  # a function that `exec` made may have None
    if package in packages:
        return f"{packages[package]}.{name}"
    return module


def is_stored_module(name: str) -> bool:
    return _renamed(name, _CURRENT_MODULES, _CURRENT_PACKAGES) != name


def is_removed_package(name: str) -> bool:
    return name in _REMOVED_PACKAGES


def current_name(module: str, name: str) -> tuple[str, str]:
    """Return the module and name of what stored data calls ``name`` of ``module``."""
    return _CURRENT_MEMBERS.get((module, name)) or (_renamed(module, _CURRENT_MODULES, _CURRENT_PACKAGES), name)


def stored_name(module: str, name: str) -> tuple[str, str]:
    """Return the module and name that a class or function was first released with. Other packages' names stay."""
    return _STORED_MEMBERS.get((module, name)) or (_renamed(module, _STORED_MODULES, _STORED_PACKAGES), name)


def hashed_name(named: Any) -> str:
    """Return the text that stands for a class or function in a hash."""
    module, name = stored_name(named.__module__, named.__qualname__)
    if module == "__main__":
        module = _hashed_script_name.get()
    return f"{module}.{name}"


@contextmanager
def hashing_as_older_worker() -> Iterator[None]:
    """Within this context, reproduce the hashes of a worker that did not rename its script."""
    before = _hashed_script_name.set(OLDER_WORKER_SCRIPT)
    try:
        yield
    finally:
        _hashed_script_name.reset(before)


def members_stored_in(package: str) -> dict[str, str]:
    """Return the current module of each name that stored data looks up in a package that still exists."""
    return {name: current[0] for (module, name), current in _CURRENT_MEMBERS.items() if module == package}


def stored_module(module: str) -> str:
    """Return a module's stored name, and import that, since cloudpickle pickles by value what is in no imported module.

    A module that has moved since the last release assigns this to its ``__name__`` if that release may unpickle
    anything of it. This covers methods and the module itself, to which Ray's pickle of an actor class refers.
    """
    return import_module(_renamed(module, _STORED_MODULES, _STORED_PACKAGES)).__name__


def pickled_under_stored_name[Named: Callable[..., Any]](named: Named) -> Named:
    """Keep pickling a class or function under its stored module, because readers match that name as text."""
    module, _ = stored_name(named.__module__, named.__qualname__)
    named.__module__ = stored_module(module)
    return named
