# The commands behind the published results, and a few further measurements. Run one with `python benchmarks/run.py NAME`.

curve:
  table: "Latency against throughput"
  command: rayraft bench --only curve --nodes 3,5,7 --seconds 4 --repeats 3

peers:
  table: "Tail latency and batching, compared with etcd"
  command: rayraft bench --only peers --seconds 3 --repeats 3

steady-state:
  table: "Ten minutes per system with a million keys"
  command: rayraft bench --only steady-state --records 1000000 --seconds 600

steady-disk:
  table: "Ten minutes each for DiskKeyValue and etcd"
  command: rayraft bench --only steady-state --records 1000000 --seconds 600 --disk-references etcd --repeats 3

steady-disk-xeon:
  table: "The same on an Intel Xeon"
  command: rayraft bench --only steady-state --records 1000000 --seconds 600 --disk-references etcd

network-5ms:
  table: "Network delay"
  command: rayraft bench --only network --machines 4 --delay-ms 5 --repeats 3

quick:
  table: "A survey of 16 sections at small sizes"
  command: rayraft bench quick

clients:
  table: "Loads of Ray programs: 2,000 clients"
  command: rayraft bench --only processes --processes 4 --repeats 3

breakdown:
  table: "Write latency breakdown"
  command: rayraft bench --only breakdown --repeats 3

kills:
  table: "Failover: a killed node"
  command: rayraft bench --only failover --kills 5 --repeats 3

failover:
  table: "Failover"
  command: rayraft chaos --seed 1 --machines 3 --repeats 5 --faults
    'leader process killed,leader machine killed,leader cut off,leader paused,rolling restart'

coordination:
  table: "Locks, queues and watches; workflow recovery"
  command: rayraft bench --only coordination --repeats 3

workflows:
  table: "Workflows compared with DBOS"
  command: rayraft bench --only workflows --repeats 3

reshard:
  table: "Sharding: resharding under load"
  command: rayraft bench --only reshard --nodes 1 --repeats 3

shard-overhead:
  table: "Not published: one shard relative to an unsharded group"
  command: python benchmarks/shard_overhead.py --rounds 15

links:
  table: "Overheads: links"
  command: rayraft bench --only links --repeats 3

in-tasks:
  table: "Overheads: one command per task"
  command: python benchmarks/in_tasks.py

idle:
  table: "Overheads: an idle group"
  command: rayraft bench --only idle --shards 1 --repeats 3

idle-shards:
  table: "Overheads: 32 idle shards"
  command: rayraft bench --machines 3 --only idle --shards 32 --repeats 3

archive:
  table: "Continuous archive"
  command: rayraft bench --only archive --archive-gb 0.25 --archive-records 100000 --repeats 3

disk:
  table: "State on disk"
  command: rayraft bench --only disk --disk-gb 2 --disk-references none --repeats 3

locality:
  table: "Leader locality"
  command: rayraft bench --only locality --machines 3 --delay-ms 5 --seconds 5 --repeats 3

workers:
  table: "README, and Comparison with a plain actor, Valkey and etcd"
  command: rayraft bench --only workers --seconds 3 --repeats 3

workers-slower-epyc:
  table: "The same comparison on a slower AMD EPYC"
  command: rayraft bench --only workers --seconds 4 --records 200000 --repeats 3

durable-slower-epyc:
  table: "A durable actor on a slower AMD EPYC"
  command: rayraft bench --only durable --seconds 6 --repeats 3

workers-xeon:
  table: "README, and the same comparison on an Intel Xeon"
  command: rayraft bench --only workers --seconds 4 --records 200000 --repeats 3

workers-no-links:
  table: "Loads of Ray programs: 32 processes without links"
  command: rayraft bench --only workers --seconds 5 --no-links --repeats 3

handles:
  table: "Loads of Ray programs: 64 handles in one process"
  command: rayraft bench --only handles --seconds 5 --repeats 3

slow-disk:
  table: "Loads of Ray programs: a slow disk"
  command: rayraft bench --only slow-disk --seconds 5 --repeats 3

large-calls:
  table: "Loads of Ray programs: a 44 MB array"
  command: rayraft bench --only large-calls --repeats 3

large-calls-256:
  table: "Loads of Ray programs: a 256 MiB array"
  command: rayraft bench --only large-calls --array-mb 268.43 --pushes 3 --repeats 3

queue:
  table: "Loads of Ray programs: consumers that wait"
  command: rayraft bench --only queue --seconds 4 --repeats 3

durable:
  table: "README, and Durable actors"
  command: rayraft bench --only durable --seconds 6 --repeats 3

growth:
  table: "Loads of Ray programs: growth to 2 million records"
  command: rayraft bench --only growth --repeats 3

gateway:
  table: "Clients outside the cluster"
  command: rayraft bench --only gateway --seconds 4 --repeats 3

tls:
  table: "Overheads: TLS links"
  command: rayraft bench --only tls --repeats 3

imports:
  table: "Overheads: imports, and starting a group"
  command: rayraft bench --only imports --repeats 3

footprint:
  table: "Peak memory by operation"
  command: python benchmarks/footprint.py

archive-cost:
  table: "Not published: the monthly bill of an archive"
  command: python -m benchmarks.archive_cost

archive-replay:
  table: "Not published: a restore just before the next snapshot"
  command: python -m benchmarks.archive_replay
