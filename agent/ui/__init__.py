"""The web UI at `/ui`. It is a client of the HTTP API, and has no permissions of its own.

`agent/http/server/static_files.py` serves these files:

- static/app.js: the page layout, and the router that shows the screen for the current URL.
- static/views/: the screens and their components.
- static/api.js and session.js: requests and live updates; login and permissions.
- static/address.js and consul.js: URLs.
- static/sites.js: the datacenter switch.
- static/parts.js, table.js, graph.js, chart.js and editor.js: shared components.
- static/catalog.js, traffic.js, decisions.js and refused.js: data that several screens share.
- static/refused-traffic.js: the overview's list of what refuses traffic.
- static/vendor/: third-party libraries, written by deploy/packages/vendor.py.
"""
