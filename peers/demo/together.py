"""Measures the cost of a privacy tier: repeats the same members' rounds with updates that are averaged in the clear.

This is a job of the workbench. For every round it makes the inner steps of the peers that the swarm counted, one peer
after another. All of them begin with the same base and use the same optimiser. Then it applies the charter's outer step
to the plain mean. Nothing is quantised, masked, clipped, noisy or sent. The difference in the scores is the tier's
cost.
"""

from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    import numpy as np
    from transformers import PreTrainedModel


class Giver(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A peer's text, and the seed that its batches are drawn with."""

    files: tuple[str, ...]
    seed: int


class Together(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, tag=True):
    """Rounds of several peers. The answer is {language: bits per byte} of the base after the last round."""

    charter: str
    base: str
    """State 0 file of the charter."""
    givers: dict[str, Giver]
    """By peer id."""
    rounds: dict[str, tuple[str, ...]]
    """By round number, the ids of the counted peers."""
    held_out: dict[str, str]
    """Language to file."""
    tokenizer: str = ""
    """Folder of the tokenizer; empty if tokens are bytes."""


def together(job: Together) -> dict[str, float]:
    """Held-out bits per byte by language, after the job's rounds."""
    import numpy as np
    import torch

    from peers.demo.practice import Practice, held_out_scores
    from peers.models.model import build, load_vector
    from peers.models.reading import read_as
    from swarm.chain.run import outer_rule
    from swarm.charter import files
    from swarm.storage.resume import read_state_zero

    torch.set_num_threads(1)
    charter = files.read(Path(job.charter)).charter
    config_json = charter.model.config_json
    base_N = read_state_zero(Path(job.base))
    assert base_N is not None, f"{job.base} is missing"
    base_N = base_N[:]
    rule = outer_rule(charter.outer)
    state_VN = tuple(np.zeros_like(base_N) for _ in range(rule.vectors))
    model = build(config_json)
    reading = read_as(charter.model, model.config, job.tokenizer)
    local: dict[str, Practice] = {}
    for peer, giver in job.givers.items():
        sampler = reading.sampler([Path(file) for file in giver.files], charter.training, giver.seed)
        local[peer] = Practice(build(config_json), charter.training, charter.lr_decay, sampler)
    for number, peers in sorted((int(text), peers) for text, peers in job.rounds.items()):
        mean_N = np.zeros_like(base_N)
        for peer in peers:
            load_vector(local[peer].model, base_N)
            local[peer].learn(number, charter.training.inner_steps)
            mean_N += base_N - _weights(local[peer].model, base_N)
        mean_N /= np.float32(len(peers))
        rule.step(base_N, state_VN, mean_N, number, peers=len(peers))
    load_vector(model, base_N)
    return held_out_scores(model, reading, job.held_out, charter.training.sequence_length)


def _weights(model: "PreTrainedModel", like_N: "np.ndarray") -> "np.ndarray":
    """A model's weights as a flat vector; float32 [N]."""
    import numpy as np

    from swarm.vector.flatten import gather, named_parameters

    weights_N = np.empty_like(like_N)
    gather(named_parameters(model), weights_N)
    return weights_N
