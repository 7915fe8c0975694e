"""The routes of the service mesh: intentions, certificates, proxies and flows."""
