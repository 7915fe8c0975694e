"""The agent process. Each part imports only those listed before it; `pyproject.toml` has the rule.

checks/         health check probes
xds/            compiles Envoy's configuration
definitions/    service and check definitions
settings/       the table of settings
cluster/        the connection to a server, the result cache, and tokens
registration/   local services and checks, and their synchronisation with the catalog
views/          turns rows into API and DNS results
entries/        validates configuration entries
config/         reads configuration files and flags
offline/        stores what DNS and the proxies need to start without servers
proxycfg/       builds each proxy's snapshot
envoy/          runs Envoy
flows/          the flow log
context.py      `Agent`, through which routes and tasks reach the parts above
proxies/        supervises proxy processes
telemetry/      metrics, traces and access logs
http/           the HTTP server; `ui/` has the web UI's files
api/            the routes of the HTTP API, listed in `routes.py`
front/          the agent's side of a live migration from Consul
migrations.py   updates the files that an earlier release has left
wiring/         connects and starts all parts; `main.py` and `run.py` are the program around it
doctor/         the tests of `rostra doctor`
"""
