"""The flow log of one host: counts of the calls between services, as this host's proxies report them.

A flow is a group of calls with the same source, destination and outcome. See
docs/internals/adr/0026-each-host-stores-its-flow-log.md.

    pipes.py          reads Envoy's access log from a FIFO; `lines.py` parses each line into a flow
    outcomes.py       names Envoy's refusals, and tells cancelled, cut and failed requests apart
    repeats.py        finds the requests that may have run more than once
    flow_log.py       counts the current minute, enforces limits, and answers queries
    pair_metrics.py   keeps the metrics of each pair of services until the pair is gone
    files.py          stores past minutes
    collector.py      runs the flow log in one thread, and answers the servers' queries
    record_queue.py   queues the proxies' telemetry records
"""
