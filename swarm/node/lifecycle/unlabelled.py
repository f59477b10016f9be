"""Refuses data that no policy labels, except in an open run; only the charter says whether a run is open."""

from swarm.charter.manifest import Charter
from swarm.errors import UnlabelledDataError
from swarm.sovereignty.policy import OPEN_ONLY


def require_label(policy: str, charter: Charter) -> None:
    """Refuses the built-in policy, which takes all data for open, in a members' run.

    Args:
        policy: hex digest of the policy in force.

    Raises:
        UnlabelledDataError: the run wants labelled data.
    """
    if policy == OPEN_ONLY.digest and charter.admission.kind != "open":
        raise UnlabelledDataError(
            f"{charter.run.name} is a members' run, and nothing labels this loop's data: give policy=FILE, or put a "
            "policy.toml beside the charter"
        )
