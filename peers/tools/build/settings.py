"""Defines the settings of a build's stage: how it trains, and what its quality check demands.

A build fine-tunes the Shared Base in stages. A recipe gives each stage these settings (`recipe.py`), and the build's
manifest stores them with its result (`manifest.py`). The field names are therefore keys in both files.

The quality check limits how much worse the model gets in other languages and on evaluation tasks, and how much it
memorises. For the last, *canaries*, which are random secrets, are planted in the training data.
"""

from typing import Literal

import msgspec

StageName = Literal["cpt", "sft", "dpo"]
"""Continued pre-training, instruction tuning (supervised fine-tuning), or preference alignment."""
Method = Literal["full", "lora"]
"""Whether a stage changes all weights, or trains a LoRA adapter."""


class ManifestPart(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The base class of everything that is stored in a build's manifest."""


class Settings(ManifestPart, frozen=True, kw_only=True):
    """A stage's training settings. With the digests of its data they decide whether the stage was already done."""

    steps: int = 100
    """Optimiser steps."""
    batch_size: int = 8
    """Sequences (for `dpo`: pairs) per step."""
    sequence_length: int = 256
    """Tokens of a sequence, at least 64; longer examples are cut."""
    learning_rate: float = 5e-4
    """The peak learning rate, which decays linearly to zero after `warmup_steps`."""
    weight_decay: float = 0.0
    warmup_steps: int = 0
    checkpoint_steps: int = 50
    """Steps between two checkpoints, which is the most work that a crash can lose."""
    seed: int = 0
    lora_rank: int = 16
    lora_alpha: int = 32
    beta: float = 0.1
    """DPO's beta (arXiv 2305.18290): how far the preferences may pull the model from its parent."""


class Canaries(ManifestPart, frozen=True, kw_only=True):
    """To test for memorisation, `count` random secrets are planted in the data and later ranked by likelihood."""

    count: int = 2
    insertions: int = 1
    """How often each secret occurs in the data."""
    alternatives: int = 1023
    """Random secrets that a canary is ranked with. The highest measurable exposure is log2(alternatives + 1) bits."""


class TaskLimits(ManifestPart, frozen=True, kw_only=True):
    """An evaluation task. A stage is refused if its score is below `at_least` or above `at_most`."""

    task: str
    """A YAML file of lm-evaluation-harness, or a file of questions. The path is relative to the recipe."""
    metric: str = ""
    """The metric to which the limits apply. If it is empty, the task's first metric is used."""
    at_least: float | None = None
    at_most: float | None = None
    max_worsening: float | None = None
    """The most by which the metric may be worse than the Shared Base's."""
    limit: int | None = None
    """The maximum number of examples to evaluate."""
    num_fewshot: int | None = None
    chat: bool = False
    """Whether questions are asked through the model's chat template."""


class Limits(ManifestPart, frozen=True, kw_only=True):
    """The checks that a stage must pass to be accepted. A check without a result counts as failed."""

    retention_factor: float = 1.25
    """In languages that the build does not train on, the loss may be at most this multiple of the Shared Base's."""
    max_exposure_bits: float = 9.0
    """The limit on any canary's exposure, log2(alternatives + 1) - log2(rank), which measures memorisation."""
    tasks: tuple[TaskLimits, ...] = ()
