"""Intentions with HTTP permissions in the lab, and a request that tests them."""

#: Prints the status of a request to the upstream, and the intention that denied it. Only Envoy sets that header.
ASK = """
import http.client, sys
connection = http.client.HTTPConnection("127.0.0.1", 9191, timeout=10)
connection.request("GET", sys.argv[1])
response = connection.getresponse()
print(response.status, response.getheader("x-rostra-denied"))
"""
PERMISSIONS = [
    {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}},
    {"Action": "allow", "HTTP": {"PathPrefix": "/"}},
]


def intentions(**of_web: object) -> dict[str, object]:
    return {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", **of_web}]}
