"""Both ends of the link between a node and its trainer, in one process.

The two exchange small messages over a socket, and vectors through shared memory. The node starts each round by sending
a `Base`, whose `table` says in which slots of the shared memory the Shared Base is.
"""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import numpy as np

from swarm.chain.run import Run
from swarm.node.training.link import NodeEnd, TrainerEnd
from swarm.node.training.messages import FromTrainer, Message
from swarm.node.training.shared_vectors import SharedVectors
from swarm.node.training.spending import PrivacySettings
from swarm.platform.memory import make_shared_fd
from swarm.vector.grid import Fragments, Grid
from tests.unit.chain.samples import initial_head, small_charter

HEAD = initial_head(Run(small_charter()))
"""The committed state before round 1."""
_TEST_LIMIT_S = 60


@dataclass
class TrainerLink:
    """A node's real end of the link. The test plays the trainer, through `trainer` and `receive`."""

    node: NodeEnd
    trainer: TrainerEnd
    shared: SharedVectors
    reports: asyncio.Queue[FromTrainer]
    """The messages that the node's end has passed on to the rest of the node."""

    async def receive(self) -> Message:
        """Return the node's next message to the trainer."""
        return await asyncio.to_thread(self.trainer.receive)

    def read_base(self, table: bytes) -> np.ndarray:
        """Return the weights that a message's table points to, as the trainer would read them now."""
        return self.shared.base(table)[:]


@asynccontextmanager
async def open_trainer_link(
    privacy: PrivacySettings | None = None, *, declares_optimizer: bool = False
) -> AsyncIterator[TrainerLink]:
    """Yield a link on which the node is listening, and the trainer has received the charter."""
    node_socket, trainer_socket = socket.socketpair()
    shared = SharedVectors.lay_out(make_shared_fd(), Fragments(Grid(HEAD.base_N.size, chunk_elements=64)))
    reports = asyncio.Queue[FromTrainer]()
    node = await NodeEnd.open(
        node_socket.detach(),
        shared,
        charter="charter",
        schema_digest="ab",
        on_message=reports.put_nowait,
        private=privacy,
        declares_optimizer=declares_optimizer,
    )
    listening = asyncio.create_task(node.listen())
    trainer = TrainerEnd(trainer_socket)
    trainer.await_charter()

    try:
        async with asyncio.timeout(_TEST_LIMIT_S):
            yield TrainerLink(node, trainer, shared, reports)
    finally:
        # Unlike closing, this also wakes a thread that still waits in `receive`.
        trainer_socket.shutdown(socket.SHUT_RDWR)
        trainer_socket.close()
    await listening
