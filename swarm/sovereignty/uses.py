"""The purposes and the protections that policy files choose from.

This module only names them. `gate.py` enforces them, and `lattice.py` combines those of several data sets.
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
    """Tier 1: licence checks and an auditable ledger, which every peer has anyway."""
    DP = "dp"
    """Tier 2: example-level differential privacy, with the settings in the policy's `[dp]` table."""
    SECAGG = "secagg"
    """Tier 3: secure aggregation; no peer sees a single update of another."""
    ENCLAVE = "enclave"
    """Tier 4: an attested enclave. No run provides one yet, so such data is refused."""
