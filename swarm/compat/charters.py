"""Upgrades the peers of an old run without `round_seconds`, and keeps what its charter meant to earlier releases.

Upgraded peers state their release in joins and announcements. They refuse joins without it, and older leaders refuse
joins with it, so no roster has both. Voters keep one file of promises through the upgrade, and two quorums share a
voter. So a round has one record, whichever side makes it.
"""

import json
import math

import msgspec

from swarm.charter.manifest import Charter, Training
from swarm.identity.peer_id import PeerId
from swarm.versioning import serialization

ONE_PROTOCOL = "0.10"
"""The first release that runs every charter on the same protocol."""
_KEEPS_TOWERS = "0.11"
_EARLIER_MAX_FILES_BYTES = 512 * 10**6


def _is_old(charter: Charter) -> bool:
    """Whether earlier releases can read this charter, and would run it on their second protocol."""
    return not charter.training.round_seconds and serialization.is_newer(
        ONE_PROTOCOL, charter.needs or serialization.FIRST_RELEASE
    )


def without_older_peers(charter: Charter) -> Charter:
    """A new charter, with a `needs` that keeps out the releases that would run it differently, or refuse it."""
    is_refused = charter.training.round_seconds and (charter.training.waits or charter.quorum.kind == "available")
    is_kept_out = _is_old(charter) or (
        is_refused and serialization.is_newer(ONE_PROTOCOL, charter.needs or serialization.FIRST_RELEASE)
    )
    return msgspec.structs.replace(charter, needs=ONE_PROTOCOL) if is_kept_out else charter


def for_model_files(charter: Charter, files_bytes: int) -> Charter:
    """A new charter, with a `needs` that tells older peers to upgrade if they could not load its model.

    Release 0.10 cannot build Mistral 3, and refuses the model's files if a vision tower makes them too large.
    """
    model_type = json.loads(charter.model.config_json or "{}").get("model_type")
    is_refused = model_type == "mistral3" or files_bytes > _EARLIER_MAX_FILES_BYTES
    if is_refused and serialization.is_newer(_KEEPS_TOWERS, charter.needs or serialization.FIRST_RELEASE):
        return msgspec.structs.replace(charter, needs=_KEEPS_TOWERS)
    return charter


def stated_release(charter: Charter) -> str:
    """The `release` in this peer's joins and announcements. It is empty where older peers must read them."""
    return ONE_PROTOCOL if _is_old(charter) else ""


def is_outdated(charter: Charter, stated: str) -> bool:
    """Whether the author of a join or an announcement has to upgrade before it can share a round with this peer."""
    return not stated and _is_old(charter)


def is_outdated_witness(charter: Charter, stated_head: int, head: int) -> bool:
    """The same for a witness, which announces nothing. Earlier releases state round 0, however far the run is."""
    return stated_head == 0 and head > 1 and _is_old(charter)


def min_release(charter: Charter) -> str:
    """The release whose frames every peer of a round can read."""
    return stated_release(charter) or charter.needs


def scoring_rounds(charter: Charter) -> int:
    """Rounds that a finish adds to score the final model: none if a peer may be unable to read `scoring_seconds`."""
    return 0 if serialization.is_newer(ONE_PROTOCOL, min_release(charter) or serialization.FIRST_RELEASE) else 1


def restart_ranks(charter: Charter) -> int:
    """The places for the restarts of one term. With one place, a second is refused. Terms stay exact in JSON."""
    return 1 if _is_old(charter) else 10**9


def rollback_fields(charter: Charter, *, undoes: int, epoch: int) -> dict[str, int]:
    """The fields of a restart file that describe the undone rounds. Peers of earlier releases would refuse them."""
    return {} if _is_old(charter) else {"undoes": undoes, "epoch": epoch}


def passports_end_s(charter: Charter, extended_s: int) -> int:
    """Until when members' passports last once an amendment extends the run. Old ones carry the charter's date."""
    return charter.run.expires if _is_old(charter) else extended_s


def auxiliary_server_ids(charter: Charter) -> tuple[PeerId, ...]:
    """The ids with which a bootstrap node is an auxiliary peer. That of an old run may lack a passport."""
    return () if _is_old(charter) else charter.genesis.peers


def first_final_round(charter: Charter) -> int:
    """The round from which a bootstrap node keeps records. Before it, a run that all have left may begin anew."""
    return 9 if _is_old(charter) else 0


def expert_dimensions(training: Training) -> int:
    """The dimensions of the experts' tensors that Muon steps. Stored states without `round_seconds` have no stacks."""
    return 3 if training.round_seconds else 2


def max_inner_lr(training: Training) -> float:
    """The highest rate of an honest peer. Users' own loops may have any rate in a run without `round_seconds`."""
    return training.inner_lr if training.round_seconds else math.inf
