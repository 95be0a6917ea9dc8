"""The index of top-level commands, which lets `rayraft --help` list them without importing their modules."""

from typing import Final

from rayraft.cli import common

# By panel and name, in the order of --help: the module that registers a command, and the first line of its help.
COMMANDS_BY_PANEL: Final = {
    common.HELP_PANEL_ESSENTIALS: {
        "demo": ("lab.demo", "Kill a group's leader under load and check for data loss."),
        "bench": ("lab.bench", "Measure latency, throughput and failover time."),
        "list": ("ray_status", "List the running groups and their nodes."),
        "status": ("status", "Show the state of each node in a group, and any problems."),
        "scale": ("operations", "Change the number of nodes without downtime."),
        "shutdown": ("operations", "Stop a group and keep its data on disk."),
    },
    common.HELP_PANEL_MONITORING: {
        "top": ("top", "Show a group's live throughput, latency and node states until Ctrl-C."),
        "ui": ("ui", "Serve a live web UI for all groups until Ctrl-C."),
        "events": ("events", "Show a group's recent events: elections, membership changes, snapshots and failures."),
        "monitoring": ("monitoring", "Write Prometheus alert rules and a Grafana dashboard."),
    },
    common.HELP_PANEL_OPERATIONS: {
        "restart": ("operations", "Perform a rolling restart of all nodes."),
        "upgrade": ("operations", "Upgrade the object's class without downtime."),
        "reshard": ("operations", "Change the number of shards without downtime."),
        "snapshot": ("operations", "Take a snapshot and compact the log on every node."),
        "gateway": ("gateway", "Serve the groups of a Ray cluster to clients outside it."),
        "forget": ("operations", "Forget a stopped group's data location, so that it can start empty."),
    },
    common.HELP_PANEL_DATA: {
        "get": ("data", "Print the value of a key in a KeyValue."),
        "put": ("data", "Set a key in a KeyValue."),
        "delete": ("data", "Delete a key from a KeyValue."),
        "scan": ("data", "List the keys and values of a KeyValue in key order."),
        "call": ("data", "Call a method on any object and print the result."),
        "watch": ("coordination", "Print an object's current contents, then stream its changes until Ctrl-C."),
    },
    common.HELP_PANEL_COORDINATION: {
        "lock": ("coordination", "Run a command while holding a lock."),
        "locks": ("coordination", "List a coordinator's locks, queues and other primitives."),
        "jobs": ("jobs", "List, retry and drop failed jobs and failed parts of batch jobs."),
        "flows": ("flows", "List, retry, cancel and delete workflow runs (rayraft.Flow)."),
    },
    common.HELP_PANEL_BACKUP: {
        "backup": ("backup", "Back up a running group to a file or to object storage."),
        "backup-info": ("backup", "Verify a backup and show its metadata."),
        "restore": ("backup", "Start a new group from a backup or an archive."),
        "archive": ("archive", "Inspect, verify and flush a continuous archive."),
    },
    common.HELP_PANEL_REPAIR: {
        "retry": ("repair", "Retry the command that a group is stuck on."),
        "skip": ("repair", "Skip the command that a group is stuck on."),
        "recover": ("repair", "Recover a group that has permanently lost a majority of its disks."),
    },
    common.HELP_PANEL_TESTING: {
        "chaos": ("lab.chaos", "Test a multi-machine group under injected faults."),
        "simulate": ("lab.simulate", "Test the node code against simulated networks, disks and clocks."),
        "check-history": ("lab.simulate", "Check recorded histories for linearizability."),
    },
}
# The commands that need neither Ray nor POSIX process control.
WINDOWS_COMMANDS: Final = {
    *COMMANDS_BY_PANEL[common.HELP_PANEL_DATA],
    *("status", "locks", "jobs", "flows", "monitoring"),
}
MODULE_BY_COMMAND: Final = {
    name: f"rayraft.cli.{module}" for commands in COMMANDS_BY_PANEL.values() for name, (module, _) in commands.items()
}
