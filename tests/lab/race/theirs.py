"""`hivemind.Optimizer` as a contestant, with the charter's inner optimizer and schedule.

It gets what helps it at no cost. Its rate decays by the clock, however few steps it makes. The exact mean of all peers'
weights is scored, as if they had just been averaged. Groups form as soon as all four peers are there.
Its DHT uses no link.
"""

import copy
import logging
import re
import time
import warnings
from functools import partial
from typing import Any, Literal

import benchmarks.hivemind_patches  # noqa: F401

# isort: split
import hivemind
import msgspec
import torch
from hivemind import compression
from hivemind.optim.grad_averager import GradientAverager
from hivemind.optim.power_sgd_averager import PowerSGDGradientAverager
from msgspec.structs import replace
from torch import nn

from peers.models.weights import flatten_parameters
from peers.training.inner_optimizer import inner_optimizer
from peers.training.learning_rate import share_by_tokens
from swarm.vector.grid import Vector
from tests.lab.race.course import BATCH, DURATION_S, PEERS, STEP_S
from tests.lab.race.free_dht import FreeDHT
from tests.lab.race.peer import Participant

_NEVER = 10**9
_MIN_OF_8_BITS = 4096
"""Smaller tensors travel in float16: a code book of 1 KB would outweigh them."""
_TIMEOUT_S = 30.0
_REFRESH = dict.fromkeys(("min_refresh_period", "max_refresh_period", "default_refresh_period"), STEP_S)


class Setting(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    link_mbit: int
    averages: Literal["weights", "gradients"] = "weights"
    """`weights` is `use_local_updates=True`."""
    epoch_steps: int
    """Steps of each peer in `target_batch_size`."""
    inner_lr: float
    muon_momentum: float = 0.95
    codec: Literal["float16", "uniform8", "blockwise8"] = "uniform8"
    rank: int = 0
    """Of PowerSGD; 0: whole gradients."""
    delays: bool = True
    """`delay_state_averaging`, or `delay_grad_averaging` with `delay_optimizer_step` and `offload_optimizer`."""
    matchmaking_s: float = 2.0
    chunk_timeout_s: float = 10.0
    patched: bool = False
    """Not a setting of hivemind: local steps continue during an averaging. As released, the next step waits for it."""


class Theirs:
    def __init__(self, setting: Setting, participant: Participant, model: nn.Module) -> None:
        warnings.filterwarnings("ignore", message=".*quantize_per_tensor", category=UserWarning)
        self._setting = setting
        self._charter = participant.course.charter
        self._model = model
        recipe = replace(self._charter.training.recipe, muon_momentum=setting.muon_momentum)
        self._training = replace(self._charter.training, recipe=recipe)
        self._groups = Groups()
        logging.getLogger("hivemind.optim").addHandler(self._groups)
        others = [participant.first("")] if participant.rank else []
        listen = [f"/ip4/{participant.address}/tcp/0"]
        dht = FreeDHT(participant.folder, initial_peers=others, host_maddrs=listen)
        if not participant.rank:
            participant.first(str(dht.get_visible_maddrs()[0]))
        groups = inner_optimizer(model, self._training).param_groups
        self._optimizer = hivemind.Optimizer(
            dht=dht,
            run_id="race",
            params=[{"params": group["params"]} for group in groups],
            optimizer=partial(self._inner, groups),
            batch_size_per_step=BATCH,
            target_batch_size=PEERS * BATCH * setting.epoch_steps,
            matchmaking_time=setting.matchmaking_s,
            averaging_timeout=_TIMEOUT_S,
            next_chunk_timeout=setting.chunk_timeout_s,
            averager_opts={"target_group_size": PEERS, "request_timeout": setting.matchmaking_s / 2},
            tracker_opts=_REFRESH,
            verbose=True,
            **averaging_options(setting),
        )
        if setting.patched:
            # The limit of that wait. The averager's process has its own copy, which still limits the all-reduce.
            self._optimizer.state_averager._allreduce_timeout = 0

    def _inner(self, own: list[dict[str, Any]], offloaded: list[dict[str, Any]]) -> torch.optim.Optimizer:
        """An offloaded optimizer steps copies of the parameters, and `inner_optimizer` wants a model around them."""
        pairs = (zip(a["params"], b["params"], strict=True) for a, b in zip(own, offloaded, strict=True))
        copies = {id(parameter): other for pair in pairs for parameter, other in pair}
        return inner_optimizer(copy.deepcopy(self._model, copies), self._training)

    def step(self, elapsed_s: float, loss: float) -> None:
        decay = self._charter.lr_decay
        share = share_by_tokens(self._training, decay, 1, round(decay.tokens * elapsed_s / DURATION_S))
        for group in self._optimizer.opt.param_groups:
            group["lr"] = self._setting.inner_lr * share
        if not elapsed_s:  # the wait for the start is no slow step
            self._optimizer.tracker.performance_ema.timestamp = time.perf_counter() - STEP_S
        self._optimizer.step()

    def weights(self) -> Vector:
        return flatten_parameters(self._model)

    def figures(self) -> dict[str, Any]:
        sizes = self._groups.sizes
        return {"exchanges": len(sizes), "with_all_peers": sizes.count(PEERS), "epochs": self._optimizer.local_epoch}


def averaging_options(setting: Setting) -> dict[str, Any]:
    codec = half = compression.Float16Compression()
    if setting.codec != "float16":
        of_8_bits = {"uniform8": compression.Uniform8BitQuantization, "blockwise8": compression.BlockwiseQuantization}
        codec = compression.SizeAdaptiveCompression(_MIN_OF_8_BITS, half, of_8_bits[setting.codec]())
    if setting.averages == "weights":
        return {
            "use_local_updates": True,
            "delay_state_averaging": setting.delays,
            "state_averaging_compression": codec,
        }
    # `averager_opts` do not reach the averager of gradients.
    grouping = {"target_group_size": PEERS, "request_timeout": setting.matchmaking_s / 2}
    power = partial(PowerSGDGradientAverager, averager_rank=setting.rank, min_compression_ratio=0.1)
    return {
        "offload_optimizer": True,
        "delay_optimizer_step": setting.delays,
        "delay_grad_averaging": setting.delays,
        "grad_compression": codec,
        "grad_averager_factory": partial(power if setting.rank else GradientAverager, **grouping),
        "average_state_every": _NEVER,  # peers that share every gradient stay together
    }


class Groups(logging.Handler):
    """Reads the sizes of the groups from hivemind's log."""

    def __init__(self) -> None:
        super().__init__()
        self.sizes: list[int] = []

    def emit(self, record: logging.LogRecord) -> None:
        match = re.match(r"Averaged \w+ with (\d+) peers", record.getMessage())
        if match:
            self.sizes.append(int(match[1]))
