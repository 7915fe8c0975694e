"""Compile the filters of a listener, such as JWT verification, rate limits and extensions."""
