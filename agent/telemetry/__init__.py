"""Spans, access logs, and all that is pushed to a collector, as the entries `telemetry` say.

    switch      loads the rest once an entry asks for it      sending     what runs for the entry `global`
    outbox      bounded queues, and HTTP to the collector     formats     pure: OTLP, Zipkin, Datadog
    control     spans of writes and xDS pushes                records     pure: what a proxy tells → a line, a span
    proxies     takes the records of both kinds of proxies    log_files   stdout, and files that are rotated
    inbox       records that wait

Only agents dial a collector or write a log: see ADR 29.
"""
