"""The `gateway` section: puts from outside the Ray cluster, beside Ray Client and etcd with TLS."""

from typing import Final

from rayraft.bench.harness.runner import Rounds, Scenario, round_summaries, run_scenarios
from rayraft.bench.harness.table import ROUNDS_FOOTNOTE, Table
from rayraft.bench.peers import outside
from rayraft.bench.peers.outside import GATEWAY, IN_CLUSTER, RAY_CLIENT
from rayraft.bench.peers.processes import NotInstalled
from rayraft.bench.peers.systems import ETCD, LoadShape, Systems, start_etcd, start_systems
from rayraft.bench.plan import Plan
from rayraft.bench.progress import ProgressDisplay
from rayraft.bench.report.results import Results
from rayraft.gateway.certificates import missing_tls_extra

TITLE: Final = "Clients outside the cluster"
TABLE: Final = Table(
    ratio_name="{scenario}.of_{system}_{figure}",
    rate_ratio_name="{scenario}.of_{system}",
    ours=[GATEWAY],
    keys={IN_CLUSTER: "inside", RAY_CLIENT: "ray_client"},
)
FOOTNOTES: Final = (
    "gateway, etcd: TLS from the client to the server. Ray Client: no TLS. Each has its own client process",
    ROUNDS_FOOTNOTE,
)


def gateway(plan: Plan, stage: ProgressDisplay) -> Results:
    """Puts through a gateway with TLS, compared with Ray Client and etcd.

    The servers and their clients run on loopback.
    """
    if reason := missing_tls_extra():
        return Results(TITLE, [], [f"not measured: {reason}"])
    with plan.preloaded_group(stage) as target, plan.disks.directory() as directory:
        group, certificate = target.handle.cluster.name, outside.loopback_certificate(directory)
        starts = {
            GATEWAY: outside.start_gateway(directory / "gateway", group, certificate),
            RAY_CLIENT: outside.start_ray_client(directory / "ray-client", group),
            ETCD: start_etcd(plan.etcd, directory / "etcd", (), certificate=certificate),
        }
        with start_systems(plan, stage, starts, target.records) as others:
            if GATEWAY in others.left_out:
                raise NotInstalled(others.left_out[GATEWAY])
            systems, rounds = others.led_by(outside.in_cluster(target.handle)), Rounds()
            for scenario in _scenarios(plan):
                rounds |= run_scenarios(plan, stage, systems, [scenario], target.records)
    return gateway_results(plan, rounds, systems)


def _scenarios(plan: Plan) -> list[Scenario]:
    size = plan.put_many_size
    batches = LoadShape(plan.in_flight, size if size > 1 else plan.adjust("batch", 2, "a batch needs two puts"))
    return [
        Scenario("sequential", "sequential puts", dict.fromkeys((IN_CLUSTER, GATEWAY, RAY_CLIENT, ETCD), LoadShape(1))),
        Scenario("batched", f"batched puts ({batches})", dict.fromkeys((IN_CLUSTER, GATEWAY), batches)),
    ]


def gateway_results(plan: Plan, rounds: Rounds, systems: Systems) -> Results:
    size, scenarios = plan.put_value_bytes, _scenarios(plan)
    rows, _ = TABLE.scenario_rows(scenarios, rounds)
    title = f"{TITLE}: {size}-byte values, three members, in alternating rounds"
    details = {"value_size": size, "entrants": round_summaries(scenarios, rounds), **systems.details()}
    return Results(title, rows, [*FOOTNOTES, *systems.notes()], details=details)
