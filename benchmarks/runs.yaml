# The commands behind docs/reference/performance.md. Run one with `python benchmarks/run.py NAME`.

own-class:
  table: "Your own class"
  command: python benchmarks/own_class.py

workers:
  table: "Compared with a plain actor, etcd and Valkey"
  command: rayraft bench --only workers --seconds 3 --repeats 3

durable:
  table: "A durable actor and as_actor"
  command: rayraft bench --only durable --seconds 2 --repeats 3 --state-mb 10

queue:
  table: "A queue"
  command: rayraft bench --only queue --seconds 3 --repeats 3

failover:
  table: "Failover"
  command: rayraft chaos --seed 1 --machines 3 --repeats 3 --faults
    'leader process killed,leader machine killed,leader cut off,leader paused,rolling restart'
