version: 1
racks:
  - name: a
    hosts: [{name: a1, addr: 127.77.0.2, mem: 512MiB, cpus: 2}]
  - name: b
    hosts: [{name: b1, addr: 127.77.0.3, mem: 512MiB, cpus: 2}]
  - name: c
    hosts: [{name: c1, addr: 127.77.0.4, mem: 512MiB, cpus: 2}]
links:
  - {name: core0, a: a, b: b, rate: 10Gbit, cost: 1}
  - {name: core1, a: b, b: c, rate: 10Gbit}
policies:
  - {name: vital, match: {tier: gold}, protect: full, budget: 20%}
  - {name: databases, match: {workload: db}, max_downtime: 100ms, priority: 10, post_copy: true}
vms:
  # No such VM runs.
  - {name: ledger, labels: {tier: gold, dedup_domain: bank}}
  - {name: web, labels: {workload: db}}
  # The program for jobs is echo, so the name of the job is its answer.
  - {name: left, labels: {job: busy}}
  - {name: "train-[1-2]", labels: {suspend_group: train}}
