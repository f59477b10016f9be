"""Finds the one peer that a user means by a name on the run's page, or by the end of a peer id."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from swarm.charter.rules import OPEN_MEMBER
from swarm.errors import UsageError
from swarm.identity.peer_id import PeerId
from swarm.text.display_names import skeleton

_MAX_SUGGESTIONS = 30


@dataclass(frozen=True, kw_only=True)
class Purpose:
    """What differs between the commands that name a peer."""

    min_id_letters: int
    """The end of a peer id names the peer only if it has this many letters."""
    absent_remedy: str
    """What to do about a peer that is neither online nor in a recent record."""
    nothing_done: str
    """The last sentence of every refusal."""


def resolve_peer(
    text: str,
    member_by_peer: Mapping[PeerId, str],
    names: Mapping[PeerId, str],
    purpose: Purpose,
    *,
    has_all_names: bool,
) -> PeerId:
    """Return the one peer that has this name, or whose id ends with this text.

    Peers choose their own names, so a name may imitate another name or the end of an id. So neither kind of match
    wins over the other, and look-alikes count as matches too. A whole id is too long for a name to imitate it.

    Raises:
        UsageError: No peer or several peers match. The error's notes list the candidates.
    """
    id_suffix = text.lstrip("….").rstrip(",")
    by_id: set[PeerId] = set()
    if len(id_suffix) >= purpose.min_id_letters:
        by_id = {peer for peer in {*member_by_peer, *names} if peer.endswith(id_suffix)}
    appearance = skeleton(text)  # the same for names that look alike
    by_name = {peer for peer, name in names.items() if name and skeleton(name) == appearance}
    matches = sorted(by_id | by_name)

    if len(matches) > 1:
        cause = f"{text!r} fits {len(matches)} peers"
    elif not matches:
        cause = (
            f"no peer online or in recent records is named {text!r}, or has an id that ends with it "
            f"(the end of an id needs at least {purpose.min_id_letters} letters)"
        )
    elif matches[0] not in member_by_peer:
        raise UsageError(f"{matches[0]} is in no recent record: {purpose.absent_remedy}. {purpose.nothing_done}")
    elif by_id or (has_all_names and names[matches[0]] == text):
        # A name counts only if it is exact, and if no peer's name may be missing from the list.
        return matches[0]
    elif has_all_names:
        cause = f"no peer is named exactly {text!r} (capitals and accents matter)"
    else:
        cause = "a peer that keeps the names does not answer"

    candidates = matches or sorted(member_by_peer, key=lambda peer: (-_shared_letters(id_suffix, peer, names), peer))
    message = f"{cause}: give the id of one of the peers above. {purpose.nothing_done}"
    raise _unresolved_error(message, candidates, member_by_peer, names)


def _shared_letters(text: str, peer: PeerId, names: Mapping[PeerId, str]) -> int:
    """Return how many of the text's letters occur in a peer's name, or in as long an end of its id."""
    letters = set(peer[-len(text) :]) | set(names.get(peer, ""))
    return len(letters & set(text))


def _unresolved_error(
    message: str, candidates: Sequence[PeerId], member_by_peer: Mapping[PeerId, str], names: Mapping[PeerId, str]
) -> UsageError:
    """Return an error whose notes list the peers that the user may have meant."""
    rows: list[str] = []
    for peer in candidates[:_MAX_SUGGESTIONS]:
        member = member_by_peer.get(peer, "away")
        shown_member = "volunteer" if member == OPEN_MEMBER else member
        rows.append(f"{peer}  {shown_member}  {names.get(peer, '')}")

    error = UsageError(message)
    error.add_note("\n".join(rows))
    if len(candidates) > _MAX_SUGGESTIONS:
        error.add_note(f"and {len(candidates) - _MAX_SUGGESTIONS:,} less similar ones")
    return error
