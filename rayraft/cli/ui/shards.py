"""Aggregates the shards of a sharded object into a single web UI entry."""

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import Any

from rayraft.ray.discovery.names import display_name, object_name_of, shard_number_of
from rayraft.ray.placement_events import MachineNews, is_about_machine

MAX_ITEMS_PER_LIST = 200  # maximum number of events, primitives, runs and failures shown


def with_sharded_objects(groups: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the group entries in order, with an aggregate entry before the shards of each sharded object."""
    entries: list[dict[str, Any]] = []
    parts: dict[str, list[dict[str, Any]]] = {}
    by_name = {group["name"]: group for group in groups}
    renamed = [group | {"name": display_name(by_name, name)} for name, group in by_name.items()]
    for group in sorted(renamed, key=lambda group: shard_number_of(group["name"])):
        if "#" in group["name"]:
            parts.setdefault(object_name_of(group["name"]), []).append(group)
        else:
            entries.append(group)
    for name, of_object in parts.items():
        entries += [_aggregate_shards(name, of_object), *(part | {"of": name} for part in of_object)]
    return sorted(entries, key=lambda group: object_name_of(group["name"]))


def _aggregate_shards(name: str, parts: Sequence[dict[str, Any]]) -> dict[str, Any]:
    events = [_shard_event(part["name"], event) for part in parts for event in part["events"]]
    events.sort(key=lambda event: event["time"])
    news = MachineNews()
    events = [event for event in events if news.admits(event["what"], event["of_group"])]
    serving = [part for part in parts if not part.get("transition")]  # the others hold no keys
    return {
        "name": name,
        "parts": len(serving),
        "leader": None if any(part["leader"] is None for part in serving) else "per shard",
        "nodes": [_shard_row(part) for part in parts],
        "steps": [],
        "troubles": [
            {"nodes": [f"{node} of {part['name']}" for node in trouble["nodes"]], "text": trouble["text"]}
            for part in serving
            for trouble in part["troubles"]
        ],
        "archive": [
            line | {"text": f"{part['name']}: {line['text']}"} for part in parts for line in part.get("archive", ())
        ],
        "reshard": parts[0].get("reshard", []),
        "fenced": any(part.get("fenced") for part in parts),
        "points": [_combine_chart_points(points) for points in zip_longest(*(part["points"][::-1] for part in parts))][
            ::-1
        ],
        "events": events[-MAX_ITEMS_PER_LIST:],
    }


def _shard_row(part: dict[str, Any]) -> dict[str, Any]:
    """Return a shard's summary row, in the same format as a node's row."""
    nodes = part["nodes"]
    running = [node for node in nodes if node["state"] == "running"]
    leader = next((node for node in nodes if node["node"] == part["leader"]), None)
    state = "running" if nodes and running == nodes else f"{len(running)} of {len(nodes)} nodes running"
    return {
        "node": part["name"],
        "state": part.get("transition") or state,
        "well": bool(part.get("transition") or (nodes and all(node["well"] for node in nodes))),
        "role": "no leader" if leader is None else f"node {leader['node']}",
        "lag": max((node["lag"] or 0 for node in running), default=0),
        "keys": part.get("keys"),
        "memory": sum(node["memory"] or 0 for node in nodes),
        "disk": sum(node["disk"] or 0 for node in nodes),
        "machine": leader["machine"] if leader is not None else None,
    }


def _shard_event(group: str, event: dict[str, Any]) -> dict[str, Any]:
    if event["of_group"] and is_about_machine(event["what"]):
        return event
    if event["of_group"]:
        return event | {"what": f"{group}: {event['what']}"}
    return event | {"nodes": [f"{node} of {group}" for node in event["nodes"]]}


def _combine_chart_points(points: Iterable[Sequence[float | None] | None]) -> list[float | None]:
    """Combine the shards' chart points from about the same time: sum the throughput and take the highest latency."""
    known = [point for point in points if point is not None]
    rates = [sum(point[column] or 0.0 for point in known) for column in (1, 2)]
    times = [max((point[column] or 0.0 for point in known), default=0.0) or None for column in (3, 4)]
    return [known[0][0], *rates, *times]
