"""The agent process. Each part imports only those listed before it; `pyproject.toml` has the rule.

checks/            health check probes
definitions/       service and check definitions
settings/          the table of settings
cluster/           the connection to a server, the result cache, and tokens
registration/      local services and checks, and their synchronisation with the catalog
views/             turns rows into API and DNS results
proxies/           configures, runs and monitors Envoy and the built-in proxy
entries/           validates configuration entries
config/            reads configuration files and flags
offline/           stores what DNS and the proxies need to start without servers
context.py         `Agent`, through which routes and tasks reach the parts above
telemetry/         metrics, traces and access logs
process/           reloads, restarts and helper processes
http/              the HTTP server; `ui/` has the web UI's files
api/               the routes of the HTTP API, listed in `api/routes.py`
migration/         the agent's side of a live migration from Consul
startup_checks.py  what a node checks before it starts
wiring/            connects and starts all parts; `main.py` and `run.py` are the program around it

`envoy/` holds one script whose path must not change.
"""
