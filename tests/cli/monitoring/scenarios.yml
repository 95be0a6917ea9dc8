# For `promtool test rules`: what the nodes report, minute by minute, and which alerts fire.
rule_files: [alerts.yml]
evaluation_interval: 30s
tests:
  - name: a group without trouble
    interval: 30s
    input_series:
      - series: 'ray_rayraft_has_leader{group="kv", node="1"}'
        values: "1x60"
      - series: 'ray_rayraft_members{group="kv", node="1"}'
        values: "3x60"
      - series: 'ray_rayraft_members{group="kv", node="2"}'
        values: "3x60"
      - series: 'ray_rayraft_members{group="kv", node="3"}'
        values: "3x60"
      - series: 'ray_rayraft_disk_room_bytes{group="kv", node="1"}'
        values: "1e11x60"
      - series: 'ray_rayraft_term{group="kv", node="1"}'
        values: "1x20 2x39"
      - series: 'ray_rayraft_commit_seconds_bucket_total{group="kv", node="1", le="0.2"}'
        values: "0+100x60"
      - series: 'ray_rayraft_commit_seconds_bucket_total{group="kv", node="1", le="+Inf"}'
        values: "0+100x60"
    alert_rule_test:
      - {eval_time: 20m, alertname: RayraftNoLeader}
      - {eval_time: 20m, alertname: RayraftNodeDown}
      - {eval_time: 20m, alertname: RayraftDiskFull}
      - {eval_time: 20m, alertname: RayraftDiskFills}
      - {eval_time: 20m, alertname: RayraftLeaderChanges}
      - {eval_time: 20m, alertname: RayraftSlowCommits}

  - name: a majority is lost, and comes back
    interval: 30s
    input_series:
      - series: 'ray_rayraft_has_leader{group="kv", node="1"}'
        values: "1x9 0x9 1x20"
    alert_rule_test:
      - {eval_time: 5m30s, alertname: RayraftNoLeader}
      - eval_time: 8m
        alertname: RayraftNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, group: kv}
            exp_annotations:
              summary: "Group kv is unavailable: it has no leader"
              description: "A majority of its nodes are down or unreachable. For details, run: rayraft status kv"
      - {eval_time: 12m, alertname: RayraftNoLeader}

  - name: one group vanishes and returns, one is shut down, and one vanishes after a shutdown and a new start
    interval: 1m
    input_series:
      - series: 'ray_rayraft_has_leader{group="kv", node="1"}'
        values: "1x10 stale _x48 1x20"
      - series: 'ray_rayraft_has_leader{group="done", node="1"}'
        values: "1x10 stale"
      - series: 'ray_rayraft_shut_down{group="done"}'
        values: "_x9 1 stale"
      - series: 'ray_rayraft_has_leader{group="again", node="1"}'
        values: "1x50 stale _ 1x3 stale"
      - series: 'ray_rayraft_shut_down{group="again"}'
        values: "_x50 1 stale"
    alert_rule_test:
      - {eval_time: 12m, alertname: RayraftGroupVanished}
      - eval_time: 14m
        alertname: RayraftGroupVanished
        exp_alerts: &vanished
          - exp_labels: {severity: critical, group: kv}
            exp_annotations:
              summary: "Group kv has vanished: no node reports, and it was not shut down"
              description: "Check the Ray cluster and its scrape targets. If Ray has lost the group, call rayraft.start again"
      - {eval_time: 55m, alertname: RayraftGroupVanished, exp_alerts: *vanished}
      - eval_time: 75m
        alertname: RayraftGroupVanished
        exp_alerts:
          - exp_labels: {severity: critical, group: again}
            exp_annotations:
              summary: "Group again has vanished: no node reports, and it was not shut down"
              description: "Check the Ray cluster and its scrape targets. If Ray has lost the group, call rayraft.start again"

  - name: leaders keep crashing, while one node is cut off in an old term
    interval: 1m
    input_series:
      - series: 'ray_rayraft_term{group="kv", node="1"}'
        values: "1x5 2+1x5 7x30"
      - series: 'ray_rayraft_term{group="kv", node="2"}'
        values: "1x42"
    alert_rule_test:
      - eval_time: 12m
        alertname: RayraftLeaderChanges
        exp_alerts:
          - exp_labels: {severity: warning, group: kv}
            exp_annotations:
              summary: "Group kv had 6 elections in 15 minutes"
              description: "Its machines or network are too slow, or its processes are repeatedly being killed"
      - {eval_time: 30m, alertname: RayraftLeaderChanges}

  - name: a leader is killed for good
    interval: 30s
    input_series:
      - series: 'ray_rayraft_members{group="kv", node="1"}'
        values: "3x9 _x60"
      - series: 'ray_rayraft_members{group="kv", node="2"}'
        values: "3x60"
      - series: 'ray_rayraft_members{group="kv", node="3"}'
        values: "3x60"
    alert_rule_test:
      - eval_time: 20m
        alertname: RayraftNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, group: kv}
            exp_annotations:
              summary: "A node of group kv is down"
              description: "For details, run: rayraft status kv"

  - name: a node leaves a draining machine at once, and the next one has to wait for a free machine
    interval: 30s
    input_series:
      - series: 'ray_rayraft_nodes_on_draining_machines{group="kv"}'
        values: "0x3 1 0x4 1x9 0x9"
    alert_rule_test:
      - {eval_time: 2m, alertname: RayraftMachineDraining}
      - {eval_time: 5m30s, alertname: RayraftMachineDraining}
      - eval_time: 6m
        alertname: RayraftMachineDraining
        exp_alerts:
          - exp_labels: {severity: warning, group: kv}
            exp_annotations:
              summary: "A node of group kv is still on a draining machine"
              description: "It may need a free machine to move to. For details, run: rayraft status kv"
      - {eval_time: 10m, alertname: RayraftMachineDraining}

  - name: a disk fills
    interval: 1m
    input_series:
      - series: 'ray_rayraft_disk_room_bytes{group="kv", node="2"}'
        values: "1e10-1e8x100 0x20"
    alert_rule_test:
      - eval_time: 35m
        alertname: RayraftDiskFills
        exp_alerts:
          - exp_labels: {severity: warning, group: kv, node: "2"}
            exp_annotations:
              summary: "The disk of node 2 of kv will be full within four hours"
      - eval_time: 110m
        alertname: RayraftDiskFull
        exp_alerts:
          - exp_labels: {severity: critical, group: kv, node: "2"}
            exp_annotations:
              summary: "The disk of node 2 of kv is full, so the node has stopped"
              description: "Free up disk space; the node then resumes automatically"

  - name: requests become slow
    interval: 30s
    input_series:
      - series: 'ray_rayraft_commit_seconds_bucket_total{group="kv", node="1", le="0.2"}'
        values: "0+90x60"
      - series: 'ray_rayraft_commit_seconds_bucket_total{group="kv", node="1", le="0.5"}'
        values: "0+100x60"
      - series: 'ray_rayraft_commit_seconds_bucket_total{group="kv", node="1", le="+Inf"}'
        values: "0+100x60"
    alert_rule_test:
      - eval_time: 25m
        alertname: RayraftSlowCommits
        exp_alerts:
          - exp_labels: {severity: warning, group: kv}
            exp_annotations:
              summary: "The p99 commit latency of group kv is 470ms"

  - name: the archive is unreachable for ten minutes
    interval: 30s
    input_series:
      - series: 'ray_rayraft_archive_lag_seconds{group="kv", node="1"}'
        values: "0.8x9 30+30x19 0.8x20"
      - series: 'ray_rayraft_archive_lag_seconds{group="kv", node="2"}'
        values: "0x50"
      - series: 'ray_rayraft_archive_failing{group="kv", node="1"}'
        values: "0x9 1x19 0x20"
      - series: 'ray_rayraft_archive_fenced{group="kv", node="1"}'
        values: "0x50"
    alert_rule_test:
      - {eval_time: 6m30s, alertname: RayraftArchiveBehind}
      - {eval_time: 8m, alertname: RayraftArchiveFailing}
      - eval_time: 12m
        alertname: RayraftArchiveBehind
        exp_alerts:
          - exp_labels: {severity: warning, group: kv}
            exp_annotations:
              summary: "The archive of group kv is 7m 30s behind"
              description: "Losing the cluster now would lose the commands from that period. For details, run: rayraft status kv"
      - eval_time: 12m
        alertname: RayraftArchiveFailing
        exp_alerts:
          - exp_labels: {severity: warning, group: kv, node: "1"}
            exp_annotations:
              summary: "Node 1 of kv has had archive errors for five minutes"
              description: "To see the error, run: rayraft status kv"
      - {eval_time: 12m, alertname: RayraftArchiveFenced}
      - {eval_time: 16m, alertname: RayraftArchiveBehind}
      - {eval_time: 16m, alertname: RayraftArchiveFailing}

  - name: another cluster takes over the archive
    interval: 30s
    input_series:
      - series: 'ray_rayraft_archive_fenced{group="kv", node="1"}'
        values: "0x9 1x9"
      - series: 'ray_rayraft_archive_fenced{group="kv", node="2"}'
        values: "0x9 1x9"
    alert_rule_test:
      - {eval_time: 4m, alertname: RayraftArchiveFenced}
      - eval_time: 5m
        alertname: RayraftArchiveFenced
        exp_alerts:
          - exp_labels: {severity: critical, group: kv}
            exp_annotations:
              summary: "Group kv is fenced and rejects all calls: its archive has another writer"
              description: "Move its clients to the other cluster. For details, run: rayraft status kv"
