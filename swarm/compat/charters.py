"""Upgrades the peers of an old run without `round_seconds`, and keeps what its charter meant to earlier releases.

Upgraded peers state their release in joins and announcements. They refuse joins without it, and older leaders refuse
joins with it, so no roster has both. Voters keep one file of promises through the upgrade, and two quorums share a
voter. So a round has one record, whichever side makes it.
"""

import msgspec

from swarm import growing
from swarm.charter.manifest import Charter, Training

ONE_PROTOCOL = "0.10"
"""The first release that runs every charter on the same protocol."""


def _is_old(charter: Charter) -> bool:
    """Whether earlier releases can read this charter, and would run it on their second protocol."""
    return not charter.training.round_seconds and growing.is_newer(ONE_PROTOCOL, charter.needs or growing.FIRST)


def without_older_peers(charter: Charter) -> Charter:
    """A new charter, with a `needs` that keeps out the releases that would run it differently, or refuse it."""
    is_refused = charter.training.round_seconds and (charter.training.waits or charter.quorum.kind == "available")
    is_kept_out = _is_old(charter) or (is_refused and growing.is_newer(ONE_PROTOCOL, charter.needs or growing.FIRST))
    return msgspec.structs.replace(charter, needs=ONE_PROTOCOL) if is_kept_out else charter


def stated_release(charter: Charter) -> str:
    """The `release` in this peer's joins and announcements. It is empty where older peers must read them."""
    return ONE_PROTOCOL if _is_old(charter) else ""


def is_outdated(charter: Charter, stated: str) -> bool:
    """Whether the author of a join or an announcement has to upgrade before it can share a round with this peer."""
    return not stated and _is_old(charter)


def is_outdated_witness(charter: Charter, stated_head: int, head: int) -> bool:
    """The same for a witness, which announces nothing. Earlier releases state round 0, however far the run is."""
    return stated_head == 0 and head > 1 and _is_old(charter)


def least_release(charter: Charter) -> str:
    """The release whose frames every peer of a round can read."""
    return stated_release(charter) or charter.needs


def has_plain_terms(charter: Charter) -> bool:
    """Whether ballots carry a restart's own term. Two restarts of one term then have no order, and one is refused."""
    return _is_old(charter)


def has_dated_passports(charter: Charter) -> bool:
    """Whether members' passports may end on the charter's first date, even if an amendment extends the run."""
    return _is_old(charter)


def has_plain_bootstrap(charter: Charter) -> bool:
    """Whether a bootstrap node among the genesis peers only opens the run. Its folder may lack a passport."""
    return _is_old(charter)


def may_copy_text(charter: Charter) -> bool:
    """Whether `run set --corpus` succeeds although no auxiliary peer takes the text. Scripts copy it themselves."""
    return not charter.training.round_seconds


def has_plain_muon(training: Training) -> bool:
    """Whether Muon steps only tensors of two dimensions, and no stacked experts. Stored optimizer states must fit."""
    return not training.round_seconds


def rate_binds_loops(charter: Charter) -> bool:
    """Whether `inner_lr` limits the updates of users' own loops. Without `round_seconds`, they may have any rate."""
    return charter.training.round_seconds > 0
