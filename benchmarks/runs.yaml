# The commands behind the tables in README.md and docs/reference/benchmarks/performance.md. Run one with `python benchmarks/run.py NAME`.

curve:
  table: "README: latency against throughput"
  command: rayraft bench --only curve --nodes 3,5,7 --seconds 4

peers:
  table: "README and Comparison with etcd"
  command: rayraft bench --only peers --seconds 4

network-5ms:
  table: "Network delay"
  command: rayraft bench --only network --machines 4 --delay-ms 5

quick:
  table: "Throughput and latency"
  command: rayraft bench quick

clients:
  table: "Throughput and latency: 2,000 clients"
  command: rayraft bench --only processes --processes 4

breakdown:
  table: "Write latency breakdown"
  command: rayraft bench --only breakdown

kills:
  table: "Failover: recovery of a killed node"
  command: rayraft bench --only failover

failover:
  table: "Failover"
  command: rayraft chaos --seed 1 --machines 3 --repeats 5 --faults
    'leader process killed,leader machine killed,leader cut off,leader paused,rolling restart'

coordination:
  table: "Locks, queues and watches; workflow recovery"
  command: rayraft bench --only coordination

workflows:
  table: "Workflows compared with DBOS"
  command: rayraft bench --only workflows

sharding:
  table: "Sharding: scaling out"
  command: rayraft bench --machines 12 --cores 0.12 --shards 4 --only sharding

reshard:
  table: "Sharding: resharding under load"
  command: rayraft bench --only reshard --nodes 1

shard-overhead:
  table: "Sharding: one shard relative to an unsharded group"
  command: python benchmarks/shard_overhead.py

links:
  table: "Overheads: links vs. Ray calls"
  command: rayraft bench --only links

in-tasks:
  table: "Overheads: one command per task"
  command: python benchmarks/in_tasks.py

idle:
  table: "Overheads: an idle group"
  command: rayraft bench --only idle --shards 1

idle-shards:
  table: "Overheads: 32 idle shards"
  command: rayraft bench --machines 3 --only idle --shards 32

archive:
  table: "Continuous archive"
  command: rayraft bench --only archive

disk:
  table: "State on disk"
  command: rayraft bench --only disk --disk-references memory

locality:
  table: "Leader locality"
  command: rayraft bench --only locality --machines 3 --delay-ms 5 --seconds 5

workers:
  table: "Loads of Ray programs: 32 processes"
  command: rayraft bench --only workers --seconds 5

workers-no-links:
  table: "Loads of Ray programs: 32 processes without links"
  command: rayraft bench --only workers --seconds 5 --no-links

handles:
  table: "Loads of Ray programs: 64 handles in one process"
  command: rayraft bench --only handles --seconds 5

slow-disk:
  table: "Loads of Ray programs: a slow disk"
  command: rayraft bench --only slow-disk --seconds 5

large-calls:
  table: "Loads of Ray programs: a 44 MB array"
  command: rayraft bench --only large-calls

large-calls-256:
  table: "Loads of Ray programs: a 256 MiB array"
  command: rayraft bench --only large-calls --array-mb 268.43 --pushes 3

growth:
  table: "Loads of Ray programs: growth to 2 million records"
  command: rayraft bench --only growth

growth-10m:
  table: "Loads of Ray programs: growth to 10 million records"
  command: rayraft bench --only growth --growth-records 10000000
