"""The web UI at `/ui`. It is a client of the HTTP API, and has no permissions of its own.

`agent/http/static_files.py` serves the files.

static/app.js   the frame, and the view that a URL names; static/views/ has the views and their parts
static/*.js     api (requests, live data) · session (login, permissions) · address, consul (URLs)
                parts, table, graph, chart, editor (components) · catalog, traffic, decisions, refused (shared data)
static/vendor/  others' libraries, written by deploy/packages/vendor.py
"""
