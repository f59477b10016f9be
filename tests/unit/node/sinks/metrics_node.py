"""The part of a node that sends metrics to a service, through a child process.

As a program, it starts that process, prints its id and waits: python -m tests.unit.node.sinks.metrics_node FOLDER
"""

import asyncio
import sys
from pathlib import Path
from typing import Self

from swarm import events
from swarm.chain.run import Run
from swarm.identity.key import Identity
from swarm.node.lifecycle.config import NodeConfig, Service
from swarm.node.sinks.services import Services
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.ledger import Ledger
from tests.unit.chain.samples import small_charter


class MetricsNode:
    """A node that reports to W&B at `address`, inside an `async with` block.

    Args:
        ledger: By default, a ledger in memory.
        permitted_address: The address that the data policy allows, which is by default the same.
    """

    def __init__(
        self, address: str, folder: Path, ledger: Ledger | None = None, *, permitted_address: str | None = None
    ) -> None:
        self.notes: list[str] = []
        self.ledger = ledger if ledger is not None else Ledger(path=None, clock=lambda: 0.0)
        service = Service(kind="wandb", project="loom", address=address)
        config = NodeConfig(join=(), state=str(folder), services=(service,))
        self.services = Services(config, self.ledger, self.notes.append)

        figures_to = frozenset({permitted_address or address})
        policy = ActivePolicy(digest="ff" * 32, restrictions=Restrictions(label=Label.OPEN), figures_to=figures_to)
        self._gate = Gate(region="eu", label=Label.OPEN, min_contributors=1, policy=policy)

    async def __aenter__(self) -> Self:
        self.services.open(self._gate, Run(small_charter()), Identity.generate().peer_id, "eu")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.services.close()

    def commit_round(self, round_number: int) -> None:
        event = events.RoundCommitted(
            round=round_number, attempt=1, peers=("a",), contributors=("a",), voters=1, state_digest="d", seconds=0.5
        )
        self.services.see(event)


async def main() -> None:
    async with MetricsNode("https://metrics.example", Path(sys.argv[1])) as node:
        assert node.services.process is not None
        print(node.services.process.pid, flush=True)
        await asyncio.sleep(60)


if __name__ == "__main__":
    asyncio.run(main())
