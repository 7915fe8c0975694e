"""Count the HTTP responses that depend on the setting `consul_api`, which selects the Consul version to imitate.

`rostra doctor` uses the counts to show which clients would be affected if the setting were changed.
"""

from collections import Counter

#: The limit on the combinations of route and User-Agent that are counted separately.
CLIENTS_MAX = 200
#: The limit on a User-Agent's length.
USER_AGENT_CHARS_MAX = 100
OTHERS = "(others)"
#: The `rostra` command works with both values.
_OWN_CLIENT = "rostra-cli"


class ApiDifferences:
    """Counts of the responses that depended on the setting `consul_api` since the agent started.

    `/v1/agent/version` shows the counts to local clients.
    """

    def __init__(self) -> None:
        self._counts = Counter[tuple[str, str, str]]()

    def count(self, difference: str, route: str, user_agent: str) -> None:
        if user_agent == _OWN_CLIENT:
            return
        key = difference, route, "".join(c if " " <= c <= "~" else "?" for c in user_agent[:USER_AGENT_CHARS_MAX])
        if key not in self._counts and len(self._counts) >= CLIENTS_MAX:
            key = difference, route, OTHERS
        self._counts[key] += 1

    def as_json(self) -> list[dict[str, object]]:
        """Return the counts, most frequent first."""
        return [
            {"Difference": difference, "Route": route, "UserAgent": user_agent, "Count": count}
            for (difference, route, user_agent), count in self._counts.most_common()
        ]
