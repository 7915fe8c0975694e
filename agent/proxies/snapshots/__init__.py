"""Build each proxy's configuration snapshot from watches on the catalog, intentions, config entries and
certificates.
"""
