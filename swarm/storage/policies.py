"""Keeps a verbatim copy of each data policy that was used, under its digest.

    STATE/policies/DIGEST.toml    the policies that a peer has trained under, which its sessions name
    BUILD/policies/DIGEST.toml    the policies that have governed a build, which its manifest and decisions name

With these files, the owner can show which policy a digest stands for, even after leaving the run. They are never sent
to another peer.
"""

from collections.abc import Iterable
from pathlib import Path

from swarm.errors import StateError
from swarm.sovereignty.policy import OPEN_ONLY, Policy, read_policy
from swarm.sovereignty.sessions import Session
from swarm.storage.disk import disk_errors, replace_file

POLICIES_NAME = "policies"
_OWNER_ONLY = 0o600


def policy_path(folder: Path, digest: str) -> Path:
    """Return the path at which a state folder or a build keeps the policy with this digest."""
    return folder / POLICIES_NAME / f"{digest}.toml"


def keep_policy(folder: Path, policy: Policy) -> None:
    """Copy the file that a policy was read from into a state folder or a build, unless it is there already.

    Raises:
        StateError: The file cannot be read or written.
    """
    if policy.digest == OPEN_ONLY.digest:
        return  # the built-in policy has no file

    path = policy_path(folder, policy.digest)
    with disk_errors(folder, "use the folder"):
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.exists():
            return
    with disk_errors(Path(policy.origin)):
        data = Path(policy.origin).read_bytes()
    replace_file(path, [data], mode=_OWNER_ONLY)


def kept_policies(folder: Path) -> dict[str, Policy]:
    """Return the policies in a state folder or a build, by digest.

    Raises:
        StateError: A policy does not have the digest in its file name.
        PolicyError: A policy cannot be read.
    """
    policies: dict[str, Policy] = {}
    for path in sorted((folder / POLICIES_NAME).glob("*.toml")):
        policy = read_policy(path)
        if path != policy_path(folder, policy.digest):
            raise StateError(f"{path} is not the policy that its name says")
        policies[policy.digest] = policy
    return policies


def policies_of(sessions: Iterable[Session]) -> frozenset[str]:
    """Return the digests of the policies that these sessions name, except for the built-in one."""
    return frozenset(session.policy for session in sessions) - {OPEN_ONLY.digest, ""}
