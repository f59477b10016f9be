"""A run cannot be used after leaving it, because its shared vectors' descriptors may name other files by then."""

from pathlib import Path

import pytest
import torch
from torch import nn

from swarm.diloco.handle import Swarm
from swarm.errors import NetworkError
from swarm.node.lifecycle.config import NodeConfig
from swarm.node.lifecycle.spawn import NodeProcess
from tests.legacy_charters import legacy_charter
from tests.unit.charter.samples import signed_charter


def test_wrapping_a_model_after_leaving_the_run_raises(model: nn.Module, tmp_path: Path) -> None:
    node_process = NodeProcess(NodeConfig(join=(), state=str(tmp_path), listen=("/ip4/127.0.0.1/tcp/0",)))
    node_process.kill()  # only its descriptors are needed
    run = Swarm(node_process, signed_charter(legacy_charter(2)))

    run.close()

    with pytest.raises(NetworkError, match="has left the run"):
        run.wrap(model, torch.optim.SGD(model.parameters()))
