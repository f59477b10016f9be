"""Lets the peers of an old run upgrade, and preserves what its charter meant to earlier releases.

A charter's `needs` names the oldest release that may take part. An *old* charter is one without `round_seconds` that
releases before 0.10 can read. In a run with such a charter, upgraded peers state their release in their announcements,
and in their *joins*, the requests to enter a roster. They refuse joins without it, and older leaders refuse joins with
it, so no roster has both kinds of peer. A voter keeps its file of promises through the upgrade, and any two quorums
share a voter, so each round still has only one record, whichever side makes it.

An amendment may raise `needs`, except that of an old charter. A run is therefore old in all of its epochs or in none,
and its restarts, passports and records keep their meaning.
"""

import math

import msgspec

from swarm.charter.manifest import Charter, Training
from swarm.charter.needs import with_needs
from swarm.errors import CharterError
from swarm.identity.peer_id import PeerId
from swarm.versioning import serialization

ONE_PROTOCOL = "0.10"
"""The first release that runs every charter on the same protocol."""
_AMENDS_NEEDS = "0.11"
"""The first release that accepts an amendment of `needs`. Earlier ones ask for an upgrade only if it excludes them."""
ORDERED_LOG_RELEASE = "0.12"
"""The first release that reads `governance.ordered_log`."""


def _admits_releases_before(charter: Charter, release: str) -> bool:
    """Return whether a charter's `needs` lets peers older than `release` take part."""
    return serialization.is_newer(release, charter.needs or serialization.FIRST_RELEASE)


def _is_old(charter: Charter) -> bool:
    """Return whether earlier releases can read this charter, and would run it on their separate protocol."""
    return not charter.training.round_seconds and _admits_releases_before(charter, ONE_PROTOCOL)


def with_raised_needs(charter: Charter) -> Charter:
    """Return an amended charter with a higher `needs` if the oldest peers that it admits could not read it."""
    required = with_needs(charter).needs or serialization.FIRST_RELEASE
    if not serialization.is_newer(required, min_release(charter) or serialization.FIRST_RELEASE):
        return charter
    needs = required if serialization.is_newer(required, _AMENDS_NEEDS) else _AMENDS_NEEDS
    return msgspec.structs.replace(charter, needs=needs)


def with_ordered_log(charter: Charter) -> Charter:
    """Return the charter with the ordered log turned on."""
    return msgspec.structs.replace(charter, governance=msgspec.structs.replace(charter.governance, ordered_log=True))


def with_log_if_readable(old: Charter, new: Charter) -> Charter:
    """Return an amended charter with the ordered log if it shuts out the last peers that could not read that."""
    if _admits_releases_before(new, ORDERED_LOG_RELEASE) or not _admits_releases_before(old, ORDERED_LOG_RELEASE):
        return new
    return with_ordered_log(new)


def check_needs_change(old: Charter, new: Charter) -> None:
    """Raise `CharterError` unless an amendment keeps `needs`, or raises it in a run that allows that."""
    if new.needs == old.needs:
        return
    if not _admits_releases_before(old, new.needs or serialization.FIRST_RELEASE):
        raise CharterError(f'an amendment can only raise the release that a run needs: keep needs = "{old.needs}"')
    if _is_old(old):
        raise CharterError(
            f"the amendment needs Tapestry {new.needs}, but a run that was founded before {ONE_PROTOCOL} without timed "
            "rounds cannot require a newer release: `tapestry export` the model, and continue with "
            "`tapestry found --adopt`"
        )
    if _admits_releases_before(new, _AMENDS_NEEDS):
        raise CharterError(
            f"releases before {_AMENDS_NEEDS} refuse an amendment that changes needs: "
            f'write needs = "{_AMENDS_NEEDS}", or keep "{old.needs}"'
        )


def stated_release(charter: Charter) -> str:
    """Return the `release` for this peer's joins and announcements. It is empty where older peers must read them."""
    return ONE_PROTOCOL if _is_old(charter) else ""


def is_outdated(charter: Charter, stated: str) -> bool:
    """Return whether a peer that states this release has to upgrade before it can share a round with this one."""
    return not stated and _is_old(charter)


def min_release(charter: Charter) -> str:
    """Return the newest release whose messages every peer in a round can read."""
    return ONE_PROTOCOL if _is_old(charter) else charter.needs


def scoring_rounds(charter: Charter) -> int:
    """Return how many rounds a finish adds to score the final model: none if a peer may lack `scoring_seconds`."""
    has_older_peers = serialization.is_newer(ONE_PROTOCOL, min_release(charter) or serialization.FIRST_RELEASE)
    return 0 if has_older_peers else 1


def restart_ranks(charter: Charter) -> int:
    """Return how many ranks there are for ordering the restarts of one term (`swarm.chain.restarts.ballot_term`).

    An old run has only one, and so refuses a second restart of a term. Other runs have 10**9, which is small enough to
    keep terms exact in JSON.
    """
    return 1 if _is_old(charter) else 10**9


def rollback_fields(charter: Charter, *, undoes: int, epoch: int) -> dict[str, int]:
    """Return the fields with which a restart describes the undone rounds. Earlier releases would refuse them."""
    return {} if _is_old(charter) else {"undoes": undoes, "epoch": epoch}


def passports_end_s(charter: Charter, extended_s: int) -> int:
    """Return when members' passports expire once an amendment extends the run. Old ones carry the charter's date."""
    return charter.run.expires if _is_old(charter) else extended_s


def auxiliary_server_ids(charter: Charter) -> tuple[PeerId, ...]:
    """Return the ids under which a bootstrap node is also an auxiliary peer. That of an old run may lack a passport."""
    return () if _is_old(charter) else charter.genesis.peers


def first_final_round(charter: Charter) -> int:
    """Return the round from which a bootstrap node keeps records. Before it, an abandoned run may begin anew."""
    return 9 if _is_old(charter) else 0


def expert_dimensions(training: Training) -> int:
    """Return how many dimensions a mixture-of-experts tensor must have for the Muon optimizer to step it.

    Three selects stacks of experts' matrices. A run without `round_seconds` has two, because its stored optimizer
    states have no such stacks.
    """
    return 3 if training.round_seconds else 2


def max_tied_claim_factor(charter: Charter) -> int:
    """Return how many times the lower claim the winner of a tie for the median counts at most (`swarm.chain.effort`).

    Release 0.11 always takes the lower claim, and would refuse a record whose summary of lengths follows another.
    """
    return 1 if _admits_releases_before(charter, ORDERED_LOG_RELEASE) else 64


def max_inner_lr(training: Training) -> float:
    """Return an honest peer's highest learning rate. Without `round_seconds`, users' own loops may have any rate."""
    return training.inner_lr if training.round_seconds else math.inf
