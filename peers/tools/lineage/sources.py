"""Reads from a peer's own records the data behind its updates, and the privacy that this has cost.

The data sets are those of all sessions in the state folder's records, which the ledger must confirm. Epsilon comes from
the account, over everything that the peer has trained, and is never below the node's own mark. Without Opacus only the
mark is stated, under its own name.
"""

from contextlib import suppress
from pathlib import Path

import msgspec

from peers.privacy.account import ACCOUNT, read_charges
from peers.privacy.accounting import accountant_name, epsilon_of
from peers.provenance.statement import DataSource, PrivacySpent, source_of
from swarm.chain.run import Run
from swarm.errors import LineageError, StateError, UsageError
from swarm.node.training.spending import MARK, SpentMark
from swarm.sovereignty.entry import Tier
from swarm.sovereignty.ledger import LEDGER_NAME
from swarm.storage.disk import read_file
from swarm.storage.past_rounds import read_trail

MARK_ONLY = "the node's own mark"


def data_of(state: Path, tier: Tier) -> tuple[DataSource, ...]:
    """Every data set in a state folder's records, once.

    Raises:
        LineageError: the records of training differ from the ledger.
        StateError: a file cannot be read.
    """
    if not (state / LEDGER_NAME).exists():
        return ()
    trail = read_trail(state)
    if trail.faults:
        raise LineageError(trail.faults[0])
    found = {artefact.artifact_id: artefact for session in trail.sessions for artefact in session.data}
    return tuple(source_of(artefact, tier) for _, artefact in sorted(found.items()))


def privacy_of(run: Run, state: Path) -> PrivacySpent | None:
    """The cost of differential privacy for this peer's records; None if nothing was charged. Raises StateError."""
    charges = read_charges(state / "trainer" / ACCOUNT)
    mark = _mark(state)
    if not charges and mark is None:
        return None
    delta = run.charter.privacy.delta
    epsilon, accountant = 0.0, MARK_ONLY
    if charges:
        with suppress(UsageError, ModuleNotFoundError):  # without Opacus only the mark can be stated
            epsilon, accountant = epsilon_of(charges, delta), accountant_name()
    return PrivacySpent(
        epsilon=max(epsilon, 0.0 if mark is None else mark.epsilon),
        delta=delta,
        steps=max(sum(charge.steps for charge in charges), 0 if mark is None else mark.steps),
        noise_multipliers=tuple(sorted({charge.noise_multiplier for charge in charges})),
        accountant=accountant,
    )


def _mark(state: Path) -> SpentMark | None:
    data = read_file(state / MARK)
    try:
        return None if data is None else msgspec.json.decode(data, type=SpentMark)
    except msgspec.DecodeError:
        raise StateError(f"{state / MARK} is damaged: what privacy was spent is unknown") from None
