"""The format and limits of the report in which an agent lists its service registrations that the servers refused."""

REPORT_EVERY_S = 10.0
OF_NODE_MAX = 64
TEXT_CHARS_MAX = 512

#: The service's ID, its name, and the reason. For the node and its own checks, the ID and name are empty.
Row = tuple[str, str, str]
