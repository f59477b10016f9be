"""Tells a peer's user that a member has replaced its key or withdrawn data, on the peer's screen and in `status`.

A member does either alone, so no proposal announces it. A thief can replace a key too, which its owner must notice.
"""

from contextlib import suppress
from pathlib import Path

from swarm import events
from swarm.chain.run import Run
from swarm.charter import files
from swarm.charter.epochs import digest_of
from swarm.charter.key_change import describe_key_change
from swarm.charter.wording import describe_revocation
from swarm.errors import TapestryError
from swarm.node.lifecycle.paths import CHARTER_NAME
from swarm.storage.document_files import KEY_CHANGE, WITHDRAWAL
from swarm.storage.documents import read_documents
from swarm.storage.store import DiskStore

_MAX_LISTED_WITHDRAWALS = 3
_ABOUT_RETRAINING = (
    "only a rollback that the founders sign takes withdrawn data out of the model, and `tapestry export` says whether "
    "it is still in"
)
_OWN_KEY_ALARM = (
    "that is this peer's member. If none of you replaced its key, a thief has it: type `tapestry run rekey INVITE "
    "--identity RECOVERY_KEY --new NEW_KEY` now"
)


class MemberNews:
    """Selects the documents that a screen has to announce. A node reports all of them again at every start."""

    def __init__(self) -> None:
        self._known_digests: set[str] = set()

    def skip_stored(self, state: Path) -> None:
        """Regard the documents in a state folder as known, since an earlier start has announced them."""
        with suppress(TapestryError):  # A new folder has none, and the node reports a damaged one.
            self._known_digests.update(map(digest_of, DiskStore(state, read_only=True).load_documents()))

    def lines_for(self, event: events.DocumentTaken, own_member: str) -> list[tuple[str, str]]:
        """Return the warnings about a document, each with its style, or none if it is routine or known."""
        if event.kind not in (KEY_CHANGE, WITHDRAWAL) or event.digest in self._known_digests:
            return []
        self._known_digests.add(event.digest)
        if event.kind == WITHDRAWAL:
            return [(event.told, "yellow"), (_ABOUT_RETRAINING, "yellow")]
        if event.member == own_member:
            return [(event.told, "bold red"), (_OWN_KEY_ALARM, "bold red")]
        return [(event.told, "yellow")]


def read_member_news(state: Path) -> list[str]:
    """Return a line on each lost decision, each member's last key change, and the first few withdrawals."""
    try:
        founding_rules = Run(files.read(state / CHARTER_NAME).charter).rules
        documents = read_documents(founding_rules, state)
    except TapestryError:
        return []  # The peer itself reports a damaged folder.

    rules = documents.newest
    last_changes = {signed.change.member: signed.change for signed in rules.revoked.key_changes}
    lines = documents.describe_lost(state)
    lines += [describe_key_change(change) for change in last_changes.values()]
    withdrawals = sorted(describe_revocation(revocation, rules) for revocation in rules.revoked.withdrawals)
    lines += withdrawals[:_MAX_LISTED_WITHDRAWALS]
    if len(withdrawals) > _MAX_LISTED_WITHDRAWALS:
        lines.append(f"`tapestry audit verify` lists all {len(withdrawals):,} withdrawals")
    if withdrawals:
        lines.append(_ABOUT_RETRAINING)
    return lines
