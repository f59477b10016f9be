"""Fixtures that the tests of several packages share."""

import pytest

from tests.unit.fork_server import shared_fork_server


@pytest.fixture(scope="session")
def forked_python() -> list[str]:
    """A command like `python -m`, whose processes need not import torch and transformers again."""
    return list(shared_fork_server())
