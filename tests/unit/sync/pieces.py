"""Helpers for the pieces in which a state is downloaded.

A piece is one chunk of one of the state's vectors. The pieces of the Shared Base are numbered first, and then those of
the outer optimizer's momentum.
"""

from collections.abc import Iterable

from swarm import events
from swarm.storage.head import Head
from swarm.sync.download_file import Target
from swarm.sync.partial import DownloadStore, PartialState
from swarm.sync.upload import SHARE, Upload
from swarm.vector.digest import chunk_bytes


def pieces_of(head: Head) -> list[bytes]:
    pieces: list[bytes] = []
    for vector in head.vectors:
        pieces += [bytes(chunk_bytes(vector.chunk(chunk))) for chunk in range(vector.grid.chunks)]
    return pieces


def target_of(head: Head) -> Target:
    """Return the name of a head's state, as a download uses it."""
    return Target(head.round, head.state_digest)


async def keep_pieces(downloads: DownloadStore, head: Head, indices: Iterable[int]) -> PartialState:
    """Begin or resume a download of a head's state, and store these pieces as if they had arrived."""
    partial = await downloads.open(target_of(head))
    pieces = pieces_of(head)
    for index in indices:
        await downloads.keep(partial, index, pieces[index])
    return partial


def throttled_upload(*, piece_bytes: int, pieces_per_s: float) -> Upload:
    """Return an uplink that is busy with a round for ever, so that it has only this rate left for downloads."""
    upload = Upload(up_bps=lambda: round(pieces_per_s * 8 * piece_bytes / SHARE))
    upload.on_event(events.RosterReady(round=2, attempt=1, leader="", peers=(), form_s=0.0))
    return upload
