"""Records the policy's decisions in a build, one a line, and keeps the policies that decided.

BUILD/decisions.jsonl         each decision names its policy by digest
BUILD/policies/DIGEST.toml    that policy as it was: the member's own file may have changed since
"""

from collections.abc import Sequence
from pathlib import Path

import msgspec

from peers.tools.build.record import DECISIONS_NAME, read_record
from swarm.clock import unix_s
from swarm.errors import StateError
from swarm.sovereignty.permit import Decision, read_decision
from swarm.sovereignty.policy import Policy
from swarm.storage.disk import read_file, replace_file
from swarm.storage.policies import keep_policy

_OWNER_ONLY = 0o600


class _Noted(msgspec.Struct, frozen=True, kw_only=True):
    """One line."""

    at: float
    """Unix seconds."""
    stage: str
    data: tuple[str, ...]
    decision: str
    """The text of `Decision.line`."""
    reason: str


def note(build: Path, policy: Policy, what: str, names: Sequence[str], decision: Decision) -> None:
    """Keeps the policy, and adds its decision to the build's file.

    Args:
        what: the action: a stage by its name, "rebase" or "sign".
        names: the data sets that the decision is about.

    Raises:
        StateError: the disk refuses.
    """
    keep_policy(build, policy)
    path = build / DECISIONS_NAME
    line = _Noted(at=unix_s(), stage=what, data=tuple(names), decision=decision.line, reason=decision.reason)
    replace_file(path, [read_file(path) or b"", msgspec.json.encode(line) + b"\n"], mode=_OWNER_ONLY)


def policies_named(build: Path) -> frozenset[str]:
    """Digests of the policy under which a build began, and of all policies that decided later.

    Raises:
        StateError: the build's record or its decisions cannot be read.
    """
    path, named = build / DECISIONS_NAME, {read_record(build).policy_digest}
    for number, line in enumerate((read_file(path) or b"").splitlines(), 1):
        try:
            decision = read_decision(msgspec.json.decode(line, type=_Noted).decision)
        except (msgspec.DecodeError, UnicodeDecodeError):
            decision = None
        if decision is None:
            raise StateError(f"{path} is damaged: line {number} is no decision")
        named.add(decision.policy)
    return frozenset(named)
