"""The purposes and the protections that policy files choose from.

These are only names: `gate.py` decides what follows from them, and `lattice.py` how they combine.
"""

from enum import StrEnum


class Use(StrEnum):
    """A purpose. A data set names every one it may serve; all others are refused."""

    SHARED_BASE = "shared-base"
    """Inner steps whose updates go into rounds."""
    SOVEREIGN_BUILD = "sovereign-build"
    """A member's own pipeline, whose results stay with it."""
    EVALUATION = "evaluation"
    """Scoring a model, such as the votes on a candidate base."""


class Privacy(StrEnum):
    """Protections for everything derived from the data that leaves. Ordered by tier, 1 to 4."""

    LICENCE = "licence"
    """Tier 1: licence gates and audit; nothing beyond what every peer does."""
    DP = "dp"
    """Tier 2: record-level differential privacy, as the policy's `[dp]` table says."""
    SECAGG = "secagg"
    """Tier 3: secure aggregation; no peer sees a single update of another."""
    ENCLAVE = "enclave"
    """Tier 4: an attested enclave. No run provides one yet, so such data is refused."""
