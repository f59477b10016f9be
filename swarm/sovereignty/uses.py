"""The purposes and the protections that policy files choose from.

These are only names: `gate.py` decides what follows from them, and `lattice.py` how they combine.
"""

from enum import StrEnum


class Use(StrEnum):
    """A data set lists every purpose that it may serve, and all others are refused."""

    SHARED_BASE = "shared-base"
    """Training the run's shared model, so that updates from the data go to other peers."""
    SOVEREIGN_BUILD = "sovereign-build"
    """Fine-tuning with `tapestry build`, whose results stay with the member."""
    EVALUATION = "evaluation"
    """Scoring a model, such as the votes on a candidate base."""


class Privacy(StrEnum):
    """The protection that a data set requires for anything derived from it that leaves the peer."""

    LICENCE = "licence"
    """Tier 1: licence gates and audit; nothing beyond what every peer does."""
    DP = "dp"
    """Tier 2: record-level differential privacy, as the policy's `[dp]` table says."""
    SECAGG = "secagg"
    """Tier 3: secure aggregation; no peer sees a single update of another."""
    ENCLAVE = "enclave"
    """Tier 4: an attested enclave. No run provides one yet, so such data is refused."""
