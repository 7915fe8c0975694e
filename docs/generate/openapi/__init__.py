"""Generates `agent/api/openapi.json`, the OpenAPI description that the agent serves, from the routes' declarations.

document.py    assembles the description; `make docs` writes it, and a test compares it
handlers.py    finds the request body, statuses and headers in a handler's code
parameters.py  the types of query parameters, and the meanings of placeholders, headers and statuses
schemas.py     converts tables of fields and filter fields to JSON Schema
bodies.py      the bodies that no table declares, and the responses of the most used routes
pages.py       renders the description for `make site`
"""
