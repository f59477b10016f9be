"""The source of a scene's facts, from the command line: a swarm behind an address, or event logs on disk."""

import asyncio
from importlib import import_module
from pathlib import Path

from peers.tools.watch.logs import Logs
from peers.tools.watch.scene import Scene
from swarm.clock import unix_s
from swarm.errors import UsageError
from swarm.identity.key import Identity
from swarm.net.addresses import parse_join_address
from swarm.net.invite import ways_in
from swarm.observer.reporting import remarker
from swarm.telemetry.seen import Announced, RunSeen, Seen

OWN_KEY = (
    "this is the key of a peer that takes part, which cannot answer itself: watch with a key of its own and "
    "`tapestry passport issue FILE --observer`"
)
_LOOKS = 3
"""Looks at a swarm that show its present state: the first finds the peers, the next ones their figures and records."""


class Source:
    """A scene and the task that fills it. `watch` runs until it is cancelled, `look` until the scene is complete."""

    def __init__(
        self, address: str | None, log: Path | None, *, run_id: str | None, passport: Path | None, identity: Path | None
    ) -> None:
        """Raises UsageError for wrong options."""
        if (address is None) == (log is None):
            raise UsageError("give either an invite or the MULTIADDR of a peer, or --events FILE or FOLDER")
        if log is not None and (run_id, passport, identity) != (None, None, None):
            raise UsageError("--run-id, --passport and --identity are for a swarm, not for --events")
        for path in (passport, identity):
            if path is not None and not path.exists():
                raise UsageError(f"{path} does not exist")
        ways = ways_in(() if address is None else (address,), run_id)
        self._joins = [parse_join_address(text) for text in ways.addresses]
        self._run_id = ways.run_id
        self._passport = passport
        self._identity = identity
        self._own = None if passport is None or identity is None else Identity.load(identity).peer_id
        self.scene = Scene(unix_s, is_replay=log is not None)
        self._logs = None if log is None else Logs(log, self.scene.take)
        self._remark = remarker(self.scene.take, unix_s)
        self.name = str(log) if address is None else ways.addresses[0]

    async def watch(self) -> None:
        """Fills the scene. Raises TapestryError for problems that the user must solve."""
        if self._logs is not None:
            await self._logs.keep_reading()
        else:
            await self._observe()

    async def look(self) -> None:
        """Fills the scene with the present state. Raises like `watch`."""
        if self._logs is None:
            await self._observe(_LOOKS)
            return
        while await self._logs.read():
            pass

    async def _observe(self, looks: int | None = None) -> None:
        """Looks at the swarm so many times, or until cancelled."""
        assert self._joins, "there are no logs"
        self._remark("doing", "loading")
        await asyncio.to_thread(import_module, "swarm.observer.observer")  # takes seconds; the screen is drawn
        from swarm.observer.observer import observe

        self._remark("doing", f"looking for {self.name}: this takes some seconds, on a busy machine a minute")
        await observe(
            self._joins,
            self._take,
            run_id=self._run_id,
            passport=self._passport,
            identity=self._identity,
            looks=looks,
        )

    def _take(self, seen: Seen) -> None:
        """Hands a fact on. Adds a remark if the user should know more about it."""
        if isinstance(seen, RunSeen):
            self._remark("doing", "")
        self.scene.take(seen)
        if isinstance(seen, Announced) and seen.peer == self._own:
            self._remark("own key", OWN_KEY)
