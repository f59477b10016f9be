"""Defines the options of the demo's run, the *pilot*, and derives its training setup, schedule and folders from them.

All setups use secure aggregation, in which members hide their updates under *masks* that cancel in the sum. The option
`--privacy` chooses a *tier*, which is the protection that the members' data policies demand:

    (default)   Each region has one member. All three mask their updates together, so no single update crosses a border.
    dp          Tier 2. As above, and each member also trains under example-level differential privacy.
    secagg      Tier 3. Each region has three members, and only the masked sum of all three leaves the region.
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
"""The values of `tapestry demo --privacy`, which are also values of `Privacy`."""

HELD_OUT_BYTES = 16_384
"""The amount of held-out text per language. Every model is scored on the same bytes."""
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
_MIN_INNER_STEPS = 10
_MIN_EVENTFUL_ROUNDS = 5
_INNER_STEPS_AFTER_JOIN = 100
"""The peer that joins late needs about as long as this many steps to start, verify the base and contribute."""


@dataclass(frozen=True, kw_only=True)
class TrainingSetup:
    """The model, hyperparameters and membership of the pilot, which depend on its text and its privacy tier."""

    privacy: Privacy = Privacy.LICENCE
    """The protection that every member's policy demands for its text."""
    model: Mapping[str, object] = field(default_factory=PILOT_MODEL.copy)
    """A `transformers` config."""
    batch_size: int = 4
    sequence_length: int = 256
    inner_lr: float = 2e-3
    vocabulary: int = 0
    """The vocabulary size of a tokenizer that is trained on the text of all regions. With 0, a token is a byte."""
    members_per_region: int = 1
    dp: DpRules | None = None
    """The `[dp]` table for members whose own policy has none."""

    @property
    def masks_across_regions(self) -> bool:
        """Whether all regions share one secure sum, because a single region has too few members for its own."""
        return self.members_per_region < SECURE_MEMBERS

    @property
    def crossing(self) -> str:
        """A description of what crosses borders, for the screen and the report."""
        if self.masks_across_regions:
            return "no single update crosses a border: the members of all regions mask theirs together"
        return f"only sums of {SECURE_MEMBERS} members or more cross borders"


BYTE_LEVEL_SETUP = TrainingSetup()
"""The setup for `--data`. It has no tokenizer, as a shared vocabulary could reveal text that is bound to a region."""

DEFAULT_SETUP = TrainingSetup(vocabulary=4096, batch_size=2, inner_lr=4e-3)
"""The setup for the downloaded text, with a shared tokenizer.

A token covers about three bytes, so two sequences of tokens hold more text than four of bytes, and the step is faster.
Ten rounds gave 3.56 bits per byte with a vocabulary of 2,048 tokens, and 3.29 with 4,096.
"""

TIER_SETUPS: dict[PilotTier, TrainingSetup] = {
    "secagg": TrainingSetup(privacy=Privacy.SECAGG, members_per_region=SECURE_MEMBERS),
    "dp": TrainingSetup(
        privacy=Privacy.DP,
        # About 0.12 M parameters. More of them mean more noise, but no more signal.
        model={**PILOT_MODEL, "hidden_size": 64, "intermediate_size": 172, "num_hidden_layers": 2},
        # Noise is added once to the sum of a batch, so a large batch suffers less. Short sequences give more examples.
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
    """The options of `tapestry demo`, and the values that follow from them."""

    rounds: int
    out: Path
    seed: int
    data: Path | None = None
    """A folder with the user's text in one subfolder per region, or None to use the Debian texts."""
    privacy: PilotTier | None = None
    """The privacy tier that all policies demand. With None, only the usual licence checks and the ledger apply."""
    build: bool = False
    """Whether every region builds its own model from the last Shared Base."""

    @property
    def setup(self) -> TrainingSetup:
        """The training setup that suits the privacy tier and the source of the text."""
        if self.privacy:
            return TIER_SETUPS[self.privacy]
        if self.data is None:
            return DEFAULT_SETUP
        return BYTE_LEVEL_SETUP

    @property
    def sandbox(self) -> str | None:
        """The value for the commands' `--sandbox` option, or None for their default."""
        # The Debian texts only stand in for private text, so they may be trained on without a sandbox, as on macOS.
        if self.data is None and not kernel.is_supported():
            return levels.NONE
        return None

    @property
    def is_eventful(self) -> bool:
        """Whether the run is long enough for a peer to join, the learning rate to change, and a peer to be killed."""
        return self.rounds >= _MIN_EVENTFUL_ROUNDS

    @property
    def join_after_round(self) -> int:
        """The round after which a member starts a second peer."""
        return max(1, self.rounds // 8)

    @property
    def steer_after_round(self) -> int:
        """The round after which the members lower the learning rate."""
        return self.rounds // 3

    @property
    def kill_by_round(self) -> int:
        """The round after which a peer is killed at the latest, even if the new peer has not contributed yet."""
        return 2 * self.rounds // 3

    @property
    def inner_steps(self) -> int:
        """The number of inner steps per round. A short run takes more, to give the late peer time to contribute."""
        if not self.is_eventful:
            return _MIN_INNER_STEPS
        rounds_after_join = self.rounds - self.join_after_round
        return max(_MIN_INNER_STEPS, ceil(_INNER_STEPS_AFTER_JOIN / rounds_after_join))

    @property
    def documents(self) -> Path:
        """The folder for the run's keys, charter and passports."""
        return self.out / "documents"

    @property
    def untrained_model(self) -> Path:
        """The folder of the model that the run begins from."""
        return self.out / "untrained"

    @property
    def peers(self) -> Path:
        """The folder that contains the peers' state folders."""
        return self.out / "peers"

    @property
    def sovereign(self) -> Path:
        """The folder for the regions' own models, with each region's data, recipe and build in a subfolder."""
        return self.out / "sovereign"
