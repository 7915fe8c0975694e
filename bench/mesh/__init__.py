"""Benchmarks of the service mesh: proxies, intentions, certificates and telemetry."""
