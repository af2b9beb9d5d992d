"""The cluster of this session: four nodes, taken down at its end. Root and Debian packages needed.

Without root the tests fail rather than skip: `make cluster-test` installs what they need.
"""

import pytest
from cluster.emulated import Cluster


@pytest.fixture(scope="session")
def nodes(tmp_path_factory):
    """The nodes, up for the whole session. They share every `tmp_path`."""
    with Cluster(4, shared=[tmp_path_factory.getbasetemp()]) as cluster:
        yield cluster


@pytest.fixture
def cluster(nodes):
    """The nodes with links as fast as the machine allows."""
    nodes.shape("none")
    return nodes
