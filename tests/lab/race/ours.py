"""Tapestry as a contestant: `swarm.join` and `run.wrap`. The Shared Base is scored, without any steps on top of it."""

from statistics import median
from typing import Any

from torch import nn

import swarm
from peers.training.inner_optimizer import inner_optimizer
from peers.training.learning_rate import set_rate
from swarm import events
from swarm.identity.key import Identity
from swarm.vector.grid import Vector
from tests.lab.race.peer import Participant

_PORT = 31337


class Ours:
    """The first peer has the founder's node key, so no fifth machine helps."""

    def __init__(self, participant: Participant, model: nn.Module) -> None:
        credentials = participant.course.folder
        listen = f"/ip4/{participant.address}/tcp/{_PORT}"
        key = credentials / "bootstrap.key"
        passport = credentials / "bootstrap.passport"
        own: dict[str, Any] = {"identity": key, "passport": passport}
        if participant.rank:
            own = {"bootstrap": participant.first(""), "jurisdiction": "DE"}
        state = participant.folder / f"state-{participant.rank}"
        self._run = swarm.join(charter=credentials / "charter.toml", state=state, listen=[listen], **own)
        if not participant.rank:
            participant.first(f"{listen}/p2p/{Identity.load(key).peer_id}")
        self._training = self._run.charter.training
        self._optimizer = self._run.wrap(model, inner_optimizer(model, self._training))
        self._round = self._optimizer.round
        self._base_N = self._optimizer.base_N

    def step(self, elapsed_s: float, loss: float) -> None:
        set_rate(self._optimizer, self._training)
        self._optimizer.report(tokens=self._training.batch_size * self._training.sequence_length, loss=loss)
        self._optimizer.step()
        if self._optimizer.round != self._round:  # later, the next round may write to the base
            self._round = self._optimizer.round
            self._base_N = self._optimizer.base_N

    def weights(self) -> Vector:
        return self._base_N

    def figures(self) -> dict[str, Any]:
        rounds = [event for event in self._run.events() if isinstance(event, events.RoundCommitted)]
        return {
            "exchanges": len(rounds),
            "with_all_peers": sum(len(event.trained) == len(event.peers) > 3 for event in rounds),
            "exchange_s": round(median(event.seconds for event in rounds), 2),
        }
