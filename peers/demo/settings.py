"""The options of one run of the pilot, and what follows from them: its terms, its schedule and its folders.

plain    one member per region; all three mask their updates together, so no single update crosses a border
dp       tier 2: the same, and each member trains under record-level differential privacy
secagg   tier 3: three members per region; only the masked sum of all three leaves a region
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from math import ceil
from pathlib import Path
from typing import Literal

from swarm.charter.rules import SECURE_MEMBERS
from swarm.sandbox import kernel, levels
from swarm.sovereignty.policy import DpRules
from swarm.sovereignty.uses import Privacy

PilotTier = Literal["dp", "secagg"]
"""Values of `tapestry demo --privacy`: names of `Privacy`."""

HELD_OUT_BYTES = 16_384
"""Bytes of held-out text per language. Every model is scored on the same bytes."""
PILOT_MODEL: dict[str, object] = {
    "model_type": "llama",
    "vocab_size": 256,
    "hidden_size": 128,
    "intermediate_size": 344,
    "num_hidden_layers": 3,
    "num_attention_heads": 4,
    "num_key_value_heads": 4,
    "max_position_embeddings": 512,
    "tie_word_embeddings": True,
    "bos_token_id": None,
    "eos_token_id": None,
    "pad_token_id": None,
}
"""The pilot's byte-level model, about 0.6 M parameters. Token ids are byte values."""
_FEWEST_INNER_STEPS = 10
_INNER_STEPS_AFTER_JOIN = 100
"""The peer that joins late needs the time of so many steps to start, verify the base and contribute."""


@dataclass(frozen=True, kw_only=True)
class TrainingSetup:
    """Settings of the pilot that depend on its text and its privacy tier."""

    privacy: Privacy = Privacy.LICENCE
    """Protection that every member's policy demands for its text."""
    model: Mapping[str, object] = field(default_factory=PILOT_MODEL.copy)
    """A `transformers` config."""
    batch_size: int = 4
    sequence_length: int = 256
    inner_lr: float = 2e-3
    vocabulary: int = 0
    """Size of the vocabulary of a tokenizer that is trained on the text of all regions; 0: a token is a byte."""
    members_per_region: int = 1
    dp: DpRules | None = None
    """The `[dp]` table for members whose own policy has none."""

    @property
    def masks_across_regions(self) -> bool:
        return self.members_per_region < SECURE_MEMBERS

    @property
    def crossing(self) -> str:
        """Says what crosses borders, for the screen and the report."""
        if self.masks_across_regions:
            return "no single update crosses a border: the members of all regions mask theirs together"
        return f"only sums of {SECURE_MEMBERS} members or more cross borders"


BYTE_LEVEL_SETUP = TrainingSetup()
"""For text that a user brings with `--data`. A shared vocabulary could reveal text that is bound to its region."""
DEFAULT_SETUP = TrainingSetup(vocabulary=4096, batch_size=2, inner_lr=4e-3)
"""A token stands for about three bytes, so two sequences of tokens hold more text than four of bytes, in a faster step.
Ten rounds with 2,048 tokens gave 3.56 bits per byte, and 3.29 with 4,096."""
TIER_SETUPS: dict[PilotTier, TrainingSetup] = {
    "secagg": TrainingSetup(privacy=Privacy.SECAGG, members_per_region=SECURE_MEMBERS),
    "dp": TrainingSetup(
        privacy=Privacy.DP,
        # About 0.12 M parameters. More of them mean more noise, but no more signal.
        model={**PILOT_MODEL, "hidden_size": 64, "intermediate_size": 172, "num_hidden_layers": 2},
        # Noise is added once to the sum of a batch, so a large batch suffers less. Short sequences give more records.
        batch_size=128,
        sequence_length=128,
        # Five rounds gave 5.20 bits per byte, and 4.79 without noise and clipping. Half this rate gave 5.61; with that
        # rate, noise 0.6 gave 5.52 and spent twice the epsilon.
        inner_lr=4e-3,
        dp=DpRules(epsilon=8.0, noise_multiplier=0.8, max_grad_norm=1.0),
    ),
}


@dataclass(frozen=True)
class Settings:
    """The options of `tapestry demo`."""

    rounds: int
    out: Path
    seed: int
    data: Path | None = None
    """Folder with a subfolder per region; None for the Debian texts."""
    privacy: PilotTier | None = None
    """The privacy tier that all policies demand; None: licence gates and audit, as for every peer."""
    build: bool = False
    """Whether every region makes its own model from the last Shared Base."""

    @property
    def setup(self) -> TrainingSetup:
        return TIER_SETUPS[self.privacy] if self.privacy else DEFAULT_SETUP if self.data is None else BYTE_LEVEL_SETUP

    @property
    def sandbox(self) -> str | None:
        """For `--sandbox`. The Debian texts only play private ones, so they also train without one, as on macOS."""
        return levels.NONE if self.data is None and not kernel.is_supported() else None

    @property
    def is_eventful(self) -> bool:
        """Whether the run is long enough for a peer to join, a founder to steer, and a peer to be killed."""
        return self.rounds >= 5

    @property
    def join_after_round(self) -> int:
        return max(1, self.rounds // 8)

    @property
    def steer_after_round(self) -> int:
        return self.rounds // 3

    @property
    def kill_by_round(self) -> int:
        """The kill follows the first round that counts the new peer, or this one if that peer is still starting."""
        return 2 * self.rounds // 3

    @property
    def inner_steps(self) -> int:
        """Inner steps in a round."""
        if not self.is_eventful:
            return _FEWEST_INNER_STEPS
        return max(_FEWEST_INNER_STEPS, ceil(_INNER_STEPS_AFTER_JOIN / (self.rounds - self.join_after_round)))

    @property
    def documents(self) -> Path:
        return self.out / "documents"

    @property
    def peers(self) -> Path:
        return self.out / "peers"

    @property
    def sovereign(self) -> Path:
        """Has a folder for each region that makes its own model, with the region's data, recipe and build."""
        return self.out / "sovereign"
