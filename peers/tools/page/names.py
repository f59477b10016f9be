"""Verifies the names that keepers hold, each statement once, and picks the newest of every peer."""

from collections.abc import Iterable
from contextlib import suppress

from swarm.errors import ProtocolError
from swarm.identity.peer_id import PeerId
from swarm.net import wire
from swarm.storage.name_book import read_name


class Names:
    """The verdicts on the statements that were seen last."""

    def __init__(self, run_id: str) -> None:
        self._run_id = run_id
        self._verified: dict[wire.Sealed, wire.Name] = {}

    def newest(self, statements: Iterable[wire.Sealed]) -> dict[PeerId, wire.Name]:
        """Leaves out statements that do not verify."""
        verified: dict[wire.Sealed, wire.Name] = {}
        for sealed in statements:
            with suppress(ProtocolError):
                verified[sealed] = self._verified.get(sealed) or read_name(sealed, self._run_id)
        self._verified = verified
        in_order = sorted(verified.items(), key=lambda each: (each[1].at, not each[1].name))
        return {sealed.author: stated for sealed, stated in in_order}
