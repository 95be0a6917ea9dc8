# Prometheus alert rules. Add this file to rule_files in prometheus.yml.
# Prometheus must scrape the Ray cluster's machines, as described in Ray's documentation.
groups:
  - name: rayraft
    rules:
      - alert: RayraftNoLeader
        expr: max by (group) (ray_rayraft_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.group }} is unavailable: it has no leader"
          description: "A majority of its nodes are down or unreachable. For details, run: rayraft status {{ $labels.group }}"

      # A group that has vanished has no metrics. Its last ten minutes start the alert, unless they include a shutdown.
      # The alert then keeps itself firing, for up to a day.
      - alert: RayraftGroupVanished
        expr: >-
          (max by (group) (max_over_time(ray_rayraft_has_leader[10m]))
          or max by (group) (ALERTS{alertname="RayraftGroupVanished", alertstate="firing"}))
          and on (group) max_over_time(ray_rayraft_has_leader[1d])
          unless on (group) ray_rayraft_has_leader
          unless on (group) max_over_time(ray_rayraft_shut_down[10m])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.group }} has vanished: no node reports, and it was not shut down"
          description: "Check the Ray cluster and its scrape targets. If Ray has lost the group, call rayraft.start again"

      - alert: RayraftStuck
        expr: max by (group) (ray_rayraft_stuck) == 1
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.group }} is stuck on a poison command that crashes its nodes"
          description: "To see the command and the repair options, run: rayraft status {{ $labels.group }}"

      - alert: RayraftDiskFull
        expr: ray_rayraft_disk_room_bytes == 0
        labels: {severity: critical}
        annotations:
          summary: "The disk of node {{ $labels.node }} of {{ $labels.group }} is full, so the node has stopped"
          description: "Free up disk space; the node then resumes automatically"

      - alert: RayraftNodeDown
        expr: >-
          max by (group) (ray_rayraft_members) > count by (group) (max by (group, node) (ray_rayraft_members))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A node of group {{ $labels.group }} is down"
          description: "For details, run: rayraft status {{ $labels.group }}"

      - alert: RayraftMachineDraining
        expr: max by (group) (ray_rayraft_nodes_on_draining_machines) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A node of group {{ $labels.group }} is still on a draining machine"
          description: "It may need a free machine to move to. For details, run: rayraft status {{ $labels.group }}"

      - alert: RayraftDiskFills
        expr: ray_rayraft_disk_room_bytes < 20e9 and predict_linear(ray_rayraft_disk_room_bytes[1h], 4 * 3600) < 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of node {{ $labels.node }} of {{ $labels.group }} will be full within four hours"

      - alert: RayraftDiverged
        expr: ray_rayraft_diverged == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The replica on node {{ $labels.node }} of {{ $labels.group }} has diverged from the others"
          description: "The replica is being rebuilt. To see the command that caused it, run: rayraft status {{ $labels.group }}"

      - alert: RayraftLeaderChanges
        # Every election raises the term, which unlike a process's counter survives restarts.
        expr: max by (group) (ray_rayraft_term) - min_over_time(max by (group) (ray_rayraft_term)[15m:30s]) > 4
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} had {{ $value | humanize }} elections in 15 minutes"
          description: "Its machines or network are too slow, or its processes are repeatedly being killed"

      - alert: RayraftBehind
        expr: max by (group, peer) (ray_rayraft_lag_entries) > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.peer }} of {{ $labels.group }} lags its leader by {{ $value | humanize }} log entries"

      - alert: RayraftSlowSync
        expr: >-
          histogram_quantile(0.99, sum by (group, node, le) (rate(ray_rayraft_sync_seconds_bucket_total[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 log sync latency on node {{ $labels.node }} of {{ $labels.group }} is {{ $value | humanizeDuration }}"

      - alert: RayraftSlowCommits
        expr: >-
          histogram_quantile(0.99, sum by (group, le) (rate(ray_rayraft_commit_seconds_bucket_total[5m]))) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The p99 commit latency of group {{ $labels.group }} is {{ $value | humanizeDuration }}"

      - alert: RayraftArchiveFenced
        expr: max by (group) (ray_rayraft_archive_fenced) == 1
        labels: {severity: critical}
        annotations:
          summary: "Group {{ $labels.group }} is fenced and rejects all calls: its archive has another writer"
          description: "Move its clients to the other cluster. For details, run: rayraft status {{ $labels.group }}"

      - alert: RayraftArchiveBehind
        expr: max by (group) (ray_rayraft_archive_lag_seconds) > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The archive of group {{ $labels.group }} is {{ $value | humanizeDuration }} behind"
          description: "Losing the cluster now would lose the commands from that period. For details, run: rayraft status {{ $labels.group }}"

      - alert: RayraftArchiveFailing
        expr: ray_rayraft_archive_failing == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} of {{ $labels.group }} has had archive errors for five minutes"
          description: "To see the error, run: rayraft status {{ $labels.group }}"
