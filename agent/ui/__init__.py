"""The page at `/ui`. It is a client of the HTTP API, and has no powers of its own.

serve.py        answers for the files
static/app.js   the frame, and which view a path means; static/views/ has a module for each
static/*.js     api (requests, following) · address · parts, table, graph (what views are made of) · catalog, traffic
static/vendor/  others' libraries, written by deploy/packages/vendor.py
"""
