"""Adapts the engines' few absolute limits to coarse chunks. One simulated frame stands for a train of real ones."""

from collections.abc import Awaitable, Generator
from contextlib import contextmanager
from unittest.mock import patch

from benchmarks.home.network import HomeNetwork, kind_of
from swarm.identity.peer_id import PeerId
from swarm.net import audited
from swarm.reduce import cohorts
from swarm.reduce.flow import Silence
from swarm.round import spreading
from swarm.storage import write_budget
from swarm.sync import catchup, download, upload
from swarm.sync.donor import Donor


@contextmanager
def coarse_chunks(network: HomeNetwork) -> Generator[None]:
    """While this lasts, a long frame on its way counts as a sign of life, and limits in bytes are shrunk."""
    ask, scale = Silence._ask, network.scale

    async def ask_if_still(silence: Silence, peer: PeerId) -> None:
        if network.is_moving(silence._caller.peer_id, peer):
            silence._is_there(peer)
        else:
            await ask(silence, peer)

    def is_really_long(frame: bytes) -> bool:
        return scale.of_frame(kind_of(frame), len(frame))[0] > spreading.SHORT_BYTES

    def record_turn(donor: Donor, size_bytes: int) -> Awaitable[None]:
        """Records keep their real size. Counted as they are, they would make a donor's uplink seem endless."""
        return donor._upload.turn(scale.shrunk(size_bytes))

    with (
        patch.object(Donor, "_record_turn", record_turn),
        patch.object(spreading, "is_long", is_really_long),
        patch.object(Silence, "_ask", ask_if_still),
        # These two limits are for one real frame. The network itself breaks streams to dead machines.
        patch.object(audited, "SEND_LIMIT_S", None),
        patch.object(download, "STALL_LIMIT_S", download.STALL_LIMIT_S * scale.real.coarseness * scale.finer),
        patch.object(cohorts, "SERVER_BPS", scale.shrunk(cohorts.SERVER_BPS)),
        patch.object(upload, "_UNMEASURED_BPS", scale.shrunk(upload._UNMEASURED_BPS)),
        patch.object(catchup, "_BYTES_AT_ONCE", scale.shrunk(catchup._BYTES_AT_ONCE)),
        patch.object(catchup, "_COLLECTED_BYTES", scale.shrunk(catchup._COLLECTED_BYTES)),
        patch.object(write_budget, "BYTES_A_DAY", write_budget.BYTES_A_DAY / scale.times),
    ):
        yield
