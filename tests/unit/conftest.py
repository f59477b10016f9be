"""Fixtures that the tests of several packages share."""

from collections.abc import Iterator

import pytest

from tests.unit.fork_server import start_fork_server


@pytest.fixture(scope="session")
def forked_python() -> Iterator[list[str]]:
    """A command like `python -m`, whose processes need not import torch and transformers again."""
    with start_fork_server(
        "torch._dynamo",
        "torch.distributed.checkpoint",
        "torch.distributed.fsdp",
        "transformers.models.auto.modeling_auto",
        "transformers.models.llama.modeling_llama",
    ) as command:
        yield command
