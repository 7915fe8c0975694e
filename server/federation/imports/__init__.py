"""Imports: the copy that a site keeps of the services that a linked site exports to it.

- The *exporter* has the services, and any of its servers can serve a stream of them (`exporter.py`).
- The *importer's* leader opens one stream per link, and stores the rows in its Raft log (`importer.py`).
- A service is *exported* if `exported-services` names it for the link.
- A service is *wanted* if a proxy of the importer calls it. Only a federated datacenter may want services.
"""
