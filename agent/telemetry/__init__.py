"""Metrics, traces and access logs. Only agents connect to a collector or write a log: see ADR 29.

gauges.py          the metrics of the agent and its server; `certificates.py` has certificate expiry
proxy_metrics.py   collects the proxies' metrics; `envoy_names.py` renders them under Envoy's names
statsd.py          pushes metrics to statsd, statsite and DogStatsD
loader.py          loads the modules below once a `telemetry` entry needs them
exporter.py        runs what the entry `global` configures; `outbox.py` has its queues and HTTP client
delivery.py        reports failed exports
formats.py         encodes OTLP, Zipkin and Datadog
control_spans.py   spans of writes and xDS pushes
proxies.py         receives the proxies' records; `records.py` turns them into log lines and spans
"""
