"""The limit on the connections of one client."""

from unittest.mock import Mock

import pytest

from rostra.agent.http.open_connections import OpenConnections


@pytest.mark.parametrize(("limit", "admitted"), [(0, 3), (2, 2)])
def test_zero_means_no_limit(limit, admitted):
    connections = OpenConnections(per_client_max=limit)

    assert sum(connections.admit(Mock(remote="192.0.2.1")) for _ in range(3)) == admitted
