"""Converts rows of the cluster state into results: the API's JSON, filtered lists, DNS data and prepared query
results.
"""
