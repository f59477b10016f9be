"""Connects a member's node to the real gateway, `peers.gateway.rounds`, through the node's real end of that link.

Only the socket between them is replaced, and the gateway's forward pass, with which it checks a new job.
"""

# pyright: reportPrivateUsage=false
import asyncio
import os
from collections import deque
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import msgspec

from benchmarks.home.consortium.job import PROBE_LOSSES, describe_tensors
from benchmarks.home.consortium.setup import GATEWAY_BYTES_PER_S
from benchmarks.home.consortium.site import BEAT_S, Site, SiteProcess
from peers.gateway.contract import VERSION, write_json
from peers.gateway.preparation import job_settings
from peers.gateway.probe import Probe
from peers.gateway.rounds import Gateway
from swarm.chain.run import Run
from swarm.charter.signing import run_id
from swarm.net.tasks import all_of
from swarm.node.engine import Engine
from swarm.node.training import messages
from swarm.node.training.control import ControlSocket
from swarm.node.training.link import NodeEnd, TrainerEnd
from swarm.node.training.shared_vectors import SharedVectors
from swarm.platform.memory import make_shared_fd
from swarm.vector.grid import Readable

MessageObserver = Callable[[messages.FromNode | messages.FromTrainer], None]
_FLOAT_BYTES = 4


class GatewayHost:
    """One process of a gateway, and its node's link to it."""

    def __init__(self, run: Run, site: Site, folder: Path, on_message: MessageObserver) -> None:
        """Prepare to serve the jobs in `folder`. `on_message` sees what the gateway reads, and what it sends."""
        self._run = run
        self._site = site
        self._folder = folder
        self._on_message = on_message
        self._gateway: Gateway | None = None

    async def run(self, engine: Engine) -> None:
        """Run the node's rounds with the gateway as their trainer, until cancelled."""
        shared_fd = make_shared_fd()
        try:
            shared = SharedVectors.lay_out(shared_fd, self._run.fragments)
            end = _GatewayEnd(self._site, self._on_message)
            link = NodeEnd(_NodeSocket(end), shared, "", lambda message: _report(engine, message))
            link.account = lambda: messages.Account() if engine.training is None else engine.training.account()
            process = SiteProcess(self._site)
            await all_of(process.run(lambda: self._serve(end, shared)), link.listen(), engine.run(link, None))
        finally:
            os.close(shared_fd)

    def _serve(self, end: TrainerEnd, shared: SharedVectors) -> None:
        charter = self._run.charter
        path = self._folder
        self._gateway = Gateway(charter, end, shared, path, path, describe_tensors(self._run), _TimedProbe(self._site))
        with closing(self._gateway.folder):
            write_json(path / "gateway.json", {"version": VERSION, "run": run_id(charter)} | job_settings(charter))
            self._gateway.run()

    def unsent_steps(self, fragment: int) -> int:
        """Return the steps that the gateway knows of, and could still put into an update of a fragment."""
        gateway = self._gateway
        if gateway is None:
            return 0
        if gateway._weights is None:
            return gateway._last_steps.count(fragment)
        return gateway._weights.fragment_steps(fragment)


def _report(engine: Engine, message: messages.FromTrainer) -> None:
    """Pass on those of the gateway's reports that the rounds depend on."""
    match message:
        case messages.Idle() if engine.training is not None:
            engine.training.set_idle(is_idle=message.is_idle)
        case messages.HeldBack() if engine.training is not None:
            engine.training.note_held_back(message.round)
        case messages.Progress():
            engine.progress(message.tokens, message.tokens_per_s)
        case _:
            pass


class _GatewayEnd(TrainerEnd):
    """The gateway's end of the socket."""

    def __init__(self, site: Site, on_message: MessageObserver) -> None:
        self._site = site
        self._on_message = on_message
        self._orders = deque[bytes]()
        self.reports = asyncio.Queue[bytes]()

    def deliver(self, line: bytes) -> None:
        self._orders.append(line)
        self._site.changed.set()

    def send(self, message: messages.FromTrainer) -> None:
        self._on_message(message)
        self.reports.put_nowait(msgspec.json.encode(message))

    def wait(self, limit_s: float | None) -> messages.FromNode | None:
        if limit_s != 0 and not self._orders:
            self._site.changed.clear()
            self._site.changed.wait(2 * BEAT_S)
        if not self._orders:
            return None
        message = messages.read_order(self._orders.popleft())
        self._on_message(message)
        return message


class _NodeSocket(ControlSocket):
    """The node's end of the socket, without a limit on what the gateway sends."""

    def __init__(self, other_end: _GatewayEnd) -> None:
        self._other_end = other_end

    async def readline(self) -> bytes:
        return await self._other_end.reports.get()

    def write(self, data: bytes) -> None:
        self._other_end.deliver(data)

    def grant(self, size_bytes: int = 0) -> None:
        pass


class _TimedProbe(Probe):
    """A probe that agrees with every job, after the time that the gateway needs for one pass over the model."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.tokens = [0] * (len(PROBE_LOSSES) + 1)

    def losses(self, base_N: Readable) -> list[float]:
        self._site.spend(_FLOAT_BYTES * base_N.size * self._site.element_factor / GATEWAY_BYTES_PER_S)
        return PROBE_LOSSES
