"""Reads and watches across a link, and the last known results of a site that is unreachable."""
