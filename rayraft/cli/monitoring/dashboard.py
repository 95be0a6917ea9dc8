"""The Grafana dashboard."""

from typing import Any, Final, NamedTuple

PANELS_PER_ROW: Final = 3
WIDTH, HEIGHT = 24 // PANELS_PER_ROW, 8  # panel size in Grafana grid units
DATA_SOURCE: Final = {"type": "prometheus", "uid": "${DS_PROMETHEUS}"}


class Panel(NamedTuple):
    title: str
    unit: str  # a Grafana unit ID
    legend: str
    query: str


def _quantile_query(name: str, quantile: float, by: str) -> str:
    rate = f'rate(ray_rayraft_{name}_seconds_bucket_total{{group=~"$group"}}[$__rate_interval])'
    return f"histogram_quantile({quantile}, sum by ({by}, le) ({rate}))"


def _rate_query(name: str, aggregation: str, by: str = "group") -> str:
    return f'{aggregation} by ({by}) (rate(ray_rayraft_{name}_total{{group=~"$group"}}[$__rate_interval]))'


def _metric_selector(name: str) -> str:
    return f'ray_rayraft_{name}{{group=~"$group"}}'


def _group_maximum(name: str) -> str:
    return f"max by (group) ({_metric_selector(name)})"


PANELS: Final = (
    Panel("Leader", "none", "{{group}}: node {{node}}", f"{_metric_selector('is_leader')} == 1"),
    Panel("Nodes up", "none", "{{group}}", f"count by (group) (max by (group, node) ({_metric_selector('members')}))"),
    Panel(
        "Elections (5 min)",
        "none",
        "{{group}}",
        f"{_group_maximum('term')} - min_over_time({_group_maximum('term')}[5m:10s])",
    ),
    Panel(
        "Write requests", "reqps", "{{group}}", _rate_query("commands", "max")
    ),  # max, because every node applies each request
    Panel("Read requests", "reqps", "{{group}}", _rate_query("reads", "sum")),
    Panel("Pending requests", "none", "{{group}}", f"sum by (group) ({_metric_selector('open_requests')})"),
    Panel("Commit latency (p50)", "s", "{{group}}", _quantile_query("commit", 0.5, "group")),
    Panel("Commit latency (p99)", "s", "{{group}}", _quantile_query("commit", 0.99, "group")),
    Panel("Time per method", "percentunit", "{{method}}", _rate_query("method_seconds", "sum", "method")),
    Panel("Log sync latency (p99)", "s", "{{group}}: node {{node}}", _quantile_query("sync", 0.99, "group, node")),
    Panel("Replication lag (log entries)", "none", "{{group}}: node {{peer}}", _metric_selector("lag_entries")),
    Panel("Memory", "bytes", "{{group}}: node {{node}}", _metric_selector("memory_bytes")),
    Panel("Free disk space", "bytes", "{{group}}: node {{node}}", _metric_selector("disk_room_bytes")),
    Panel("Archive lag", "s", "{{group}}", _group_maximum("archive_lag_seconds")),
    Panel("Archive backlog", "bytes", "{{group}}", _group_maximum("archive_backlog_bytes")),
    Panel("Archive requests", "reqps", "{{group}}", _rate_query("archive_requests", "sum")),
    Panel("Nodes on draining machines", "none", "{{group}}", _group_maximum("nodes_on_draining_machines")),
    Panel("Nodes on lost machines", "none", "{{group}}", _group_maximum("nodes_on_lost_machines")),
)


def grafana_dashboard() -> dict[str, Any]:
    """Return the dashboard in Grafana's import format. Grafana prompts for the Prometheus data source."""
    group = {
        "name": "group",
        "type": "query",
        "datasource": DATA_SOURCE,
        "query": "label_values(ray_rayraft_members, group)",
        "refresh": 2,
        "includeAll": True,
        "multi": True,
        "current": {"text": "All", "value": "$__all"},
    }
    return {
        "__inputs": [{"name": "DS_PROMETHEUS", "label": "Prometheus", "type": "datasource", "pluginId": "prometheus"}],
        "title": "rayraft",
        "uid": "rayraft",
        "schemaVersion": 39,
        "refresh": "10s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": [group]},
        "panels": [_panel_json(number, panel) for number, panel in enumerate(PANELS)],
    }


def _panel_json(number: int, panel: Panel) -> dict[str, Any]:
    return {
        "id": number + 1,
        "type": "timeseries",
        "title": panel.title,
        "datasource": DATA_SOURCE,
        "gridPos": {
            "x": number % PANELS_PER_ROW * WIDTH,
            "y": number // PANELS_PER_ROW * HEIGHT,
            "w": WIDTH,
            "h": HEIGHT,
        },
        "fieldConfig": {"defaults": {"unit": panel.unit, "min": 0}, "overrides": []},
        "targets": [{"refId": "A", "expr": panel.query, "legendFormat": panel.legend}],
    }
