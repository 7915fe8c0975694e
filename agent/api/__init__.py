"""The routes of the HTTP API, by resource. Each module has `ROUTES`, and `agent/routes.py` lists the modules."""
