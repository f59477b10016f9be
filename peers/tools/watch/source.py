"""Collects what `tapestry watch` and the dashboard draw, either from a live swarm or from event logs on disk.

A `Source` passes everything that it observes to a `Scene`, from which the displays take their view. The scene also
holds the *figures* of the run's public page, such as its loss curve. A *remark* is a line of status or a warning for
the user. Each has a subject, under which a later remark replaces it and an empty text clears it.
"""

import asyncio
from pathlib import Path

from peers.cli.output import print_message
from peers.running.invites import invite_to_dial
from peers.tools.page.figures import Figures
from peers.tools.page.mirror import Mirror
from peers.tools.page.publishing import Publisher
from peers.tools.watch.logs import Logs
from peers.tools.watch.overview import Overview, overview
from swarm.clock import WallClock, unix_s
from swarm.errors import TapestryError, UsageError
from swarm.identity.key import Identity
from swarm.net.addresses import parse_join_address
from swarm.net.invite import Invite, encode, expand_invites, is_invite
from swarm.net.tasks import Signal, first_of
from swarm.net.typed_address import is_address, is_multiaddr
from swarm.node.discovery.resolver import resolve
from swarm.observer import observer
from swarm.observer.entrance import cached_records
from swarm.observer.reporting import make_remarker
from swarm.telemetry.facts import Facts, apply
from swarm.telemetry.seen import Announced, LoggedEvent, RunSeen, Seen
from swarm.telemetry.view import SILENT_AFTER_S

OWN_KEY_WARNING = (
    "this is the key of a peer that takes part, which cannot answer itself: watch with a key of its own and "
    "`tapestry passport issue FILE --observer`"
)
_SNAPSHOT_POLLS = 3
"""How often a swarm is polled to get its present state: once to find the peers, then for their figures and records."""
LOG_POLL_INTERVAL_S = 0.5
_RETRY_S = 30.0


class Scene:
    """Everything that is known about one watched swarm. Displays wait for `changed`, and then read `view`."""

    def __init__(self, wall_clock: WallClock, *, is_from_logs: bool = False) -> None:
        """Begin an empty scene. `is_from_logs` is needed because the run in a log may have ended long ago."""
        self._wall_clock = wall_clock
        self._is_from_logs = is_from_logs
        self._last_event_s = 0.0
        self._facts = Facts()
        self.figures: Figures | None = None
        self.changed = Signal()

    def add(self, seen: Seen) -> None:
        """Add one observation."""
        if isinstance(seen, LoggedEvent):
            self._last_event_s = max(self._last_event_s, seen.at)
        self._facts = apply(self._facts, seen)
        self.changed.fire()

    @property
    def view(self) -> Overview:
        """The swarm as it is now."""
        now_s = self._wall_clock()
        if self._is_from_logs and self._last_event_s and now_s - self._last_event_s > SILENT_AFTER_S:
            # Show old logs as of their last line, or every peer would look silent.
            return overview(self._facts, self.figures, self._last_event_s, log_age_s=now_s - self._last_event_s)
        return overview(self._facts, self.figures, now_s)


class Source:
    """Fills a scene from a swarm's address or from logs, either continuously or once."""

    def __init__(
        self, address: str | None, log: Path | None, *, run_id: str | None, passport: Path | None, identity: Path | None
    ) -> None:
        """Check the command's options. Raises UsageError."""
        if (address is None) == (log is None):
            raise UsageError("give either an invite or the MULTIADDR of a peer, or --events FILE or FOLDER")
        if log is not None and (run_id, passport, identity) != (None, None, None):
            raise UsageError("--run-id, --passport and --identity are for a swarm, not for --events")
        for path in (passport, identity):
            if path is not None and not path.exists():
                raise UsageError(f"{path} does not exist")

        if address is not None and is_address(address) and not is_multiaddr(address):
            address = encode(resolve(address, print_message, run_id))
            run_id = None  # It has been checked, and the invite has it.
        target = expand_invites(() if address is None else (address,), run_id)
        addresses = target.addresses
        self._fallback: tuple[str, ...] = ()
        if target.run_id is not None and address is not None and is_invite(address):
            invite = invite_to_dial(Invite(target.run_id, addresses), identity)
            addresses = invite.addresses
            self._fallback = invite.fallback
        self._joins = [parse_join_address(text) for text in addresses]
        self._run_id = target.run_id
        self._passport = passport
        self._identity = identity
        self._own_peer = None if passport is None or identity is None else Identity.load(identity).peer_id
        self.scene = Scene(unix_s, is_from_logs=log is not None)
        self._logs = None if log is None else Logs(log, self.scene.add)
        self._remark = make_remarker(self.scene.add, unix_s)
        self.name = str(log) if address is None else addresses[0]

    async def watch(self) -> None:
        """Keep the scene up to date until cancelled. Raises TapestryError for problems that the user must solve."""
        await first_of(self._keep_observing(), self._follow_figures())

    async def take_snapshot(self) -> None:
        """Fill the scene with the present state, and return. Raises like `watch`."""
        # Only find the run at first, since the peers would seem silent after a long wait for the records.
        await self._observe_once(polls=0)
        await self._read_figures(follows=False)
        await self._observe_once(polls=_SNAPSHOT_POLLS)

    async def _keep_observing(self) -> None:
        if self._logs is None:
            await self._poll_swarm(max_polls=None)
            return
        while True:
            await _read_to_end(self._logs)
            await asyncio.sleep(LOG_POLL_INTERVAL_S)

    async def _observe_once(self, *, polls: int) -> None:
        """Find the run and poll its peers this many times, or else read the logs to their end."""
        if self._logs is None:
            await self._poll_swarm(max_polls=polls)
        else:
            await _read_to_end(self._logs)

    async def _poll_swarm(self, *, max_polls: int | None) -> None:
        self._remark("doing", f"looking for {self.name}: this takes some seconds, on a busy machine a minute")
        await observer.observe(
            self._joins,
            self._on_live_observation,
            fallback=self._fallback,
            run_id=self._run_id,
            passport=self._passport,
            identity=self._identity,
            polls=max_polls,
        )

    async def _follow_figures(self) -> None:
        while True:
            # While it follows the run, this returns only if it has failed or has no source yet.
            had_source = await self._read_figures(follows=True)
            await asyncio.sleep(_RETRY_S if had_source else LOG_POLL_INTERVAL_S)

    async def _read_figures(self, *, follows: bool) -> bool:
        """Get the figures as `tapestry page` does, and return whether they have a source. A failure only warns."""
        run = self.scene.view.run
        folder = None if self._logs is None else self._logs.best_folder()
        # Without a passport, `--identity` is a member's key, which can admit a visitor.
        member_key = None if self._passport else self._identity
        if run is None:
            return False
        if self._logs is not None and folder is None:
            return False  # no log has records beside it
        if self._logs is None and member_key is None and run.admission == "member":
            return False  # the run gives its records only to its members

        invite = Invite(run.run_id, tuple(map(str, self._joins)))
        try:
            with cached_records(f"{run.run_id}-watch") as store:
                source = folder
                if source is None:
                    source = Mirror(invite, store.folder, member_key, self._report_figures_progress)
                publisher = Publisher(
                    source=source,
                    work_folder=store.folder,
                    follows=follows,
                    report=self._report_figures_progress,
                    warn=self._remark_on_figures,
                    on_published=self._show_figures,
                )
                await publisher.run()
        except TapestryError as error:
            self._remark_on_figures(f"the held-out loss, progress and names cannot be read: {error}")
        return True

    def _remark_on_figures(self, text: str) -> None:
        self._remark("figures", text)

    def _report_figures_progress(self, text: str) -> None:
        if self.scene.figures is None:
            self._remark_on_figures(text)

    def _show_figures(self, figures: Figures) -> None:
        if self.scene.figures is None or figures.round != self.scene.figures.round:
            self._remark_on_figures("")  # a new round shows that any trouble is over
        self.scene.figures = figures
        self.scene.changed.fire()

    def _on_live_observation(self, seen: Seen) -> None:
        """Pass an observation of the live swarm to the scene, and update the remarks that depend on it."""
        if isinstance(seen, RunSeen):
            self._remark("doing", "")
        self.scene.add(seen)
        if isinstance(seen, Announced) and seen.peer == self._own_peer:
            self._remark("own key", OWN_KEY_WARNING)


async def _read_to_end(logs: Logs) -> None:
    while True:
        has_more = await logs.read()
        if not has_more:
            return
        await asyncio.sleep(0.0)  # lets the display draw in between
