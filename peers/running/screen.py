"""The screen of a running peer. A terminal keeps its work, its figures and its totals in place.

A detailed screen also prints every message. A brief one prints only warnings that a volunteer can act on. Without a
terminal it adds the steps on the way in, the rounds, changes in the number of peers, and the totals once a minute.
While the peer waits, the cause stands in place of its work (`WaitCauses`).
"""

import sys
from collections.abc import Iterable, Iterator
from math import isfinite
from pathlib import Path
from typing import Self

from rich.console import Console, Group
from rich.live import Live
from rich.progress import BarColumn, Progress, TimeElapsedColumn
from rich.text import Text

from peers.data.choice import DataSelection
from peers.machine.sandbox_level import SandboxChoice
from peers.running import messages
from peers.running.messages import activity_after, describe_event, how_to_stop, replace_own_id
from peers.running.totals import Totals
from peers.terminal.figures import format_size
from peers.terminal.wrapping import print_line
from swarm import events
from swarm.net.invite import Invite, encode
from swarm.sandbox.levels import CONFINED, NONE
from swarm.telemetry import warnings
from swarm.text.escaping import printable

_STATUS_EVERY_S = 60.0
_FOR_OPERATORS = (events.NodeStarted, events.Reachable, events.PeerLost, events.FrameRefused, events.UpdateLate)
_MILESTONES = (events.CharterReady, events.StateReady, events.TrainerReady, events.IslandBegan, events.QuorumMissing)


class WaitCauses:
    """A cause stays until an event proves that the wait is over, or until a newer one of its kind comes."""

    def __init__(self) -> None:
        self._causes: dict[str, str] = {}
        self._repeats: dict[str, str] = {}
        self._is_in = False
        """Whether this peer has the Shared Base."""

    def status_line(self, work: str) -> str:
        """The causes, or else the work."""
        causes, repeats = self._causes, self._repeats.values()
        # The node knows why files do not come, while the trainer only knows that it waits for them.
        of_trainer = causes.get("budget") or causes.get("files") or causes.get("trainer")
        of_peer = causes.get("quorum") or causes.get("peer")
        # A clock may be off by minutes without harm, so it is named only beside another wait for peers.
        clock = causes.get("clock") if of_peer or not self._is_in else None
        return "; ".join(filter(None, (of_peer or (None if of_trainer else work), of_trainer, clock, *repeats)))

    def see(self, event: events.AnyEvent) -> None:
        match event:
            case events.Note(text=warnings.CLOCK_AGREES):
                self._end("clock")
            case events.Note() if event.holds_up:
                self._causes[event.holds_up] = event.text
            case events.ClockWrong():
                self._causes["clock"] = warnings.clock_error(event.ahead_s)
            case events.PrivacyBudgetSpent():
                self._causes["budget"] = "trains no more: the privacy budget is spent"
            case events.QuorumMissing() | events.IslandBegan():
                missing = ", ".join(f"…{peer[-8:]}" for peer in event.missing)
                self._causes["quorum"] = f"round {event.round}: no quorum, waiting for voters to come back: {missing}"
            case events.RoundAborted():
                self._causes["peer"] = f"round {event.round}: trying again, attempt {event.attempt}: {event.reason}"
            case events.TrainerSetUp() | events.TrainerReady() | events.TrainingProgress():
                self._end("files", "trainer")
            case events.UpdateReady() if event.steps:
                self._end("files", "trainer")
            case events.TextSupply():
                self._repeats[event.corpus] = event.cause and describe_event(event)[0][0]
            case events.ShardReady():
                self._end("files")
            case events.StateProgress():
                self._end("peer")
            case events.StateReady() | events.CaughtUp() | events.ChainSwitched() | events.Restarted():
                self._is_in = True
                self._end("peer", "quorum")
            case events.RosterReady() | events.IslandEnded():
                self._end("peer", "quorum")
            case events.RoundCommitted() | events.RoundRejected() | events.RoundEmpty():
                self._end("peer", "quorum")
            case events.HandOverBegan() | events.NodeStopped():
                self._causes.clear()
            case _:
                pass

    def _end(self, *kinds: str) -> None:
        for kind in kinds:
            self._causes.pop(kind, None)


class Screen:
    """Use as a context manager around the peer's work, after all questions."""

    def __init__(
        self, console: Console, totals: Totals, *, is_detailed: bool, may_ask: bool = False, state: Path | None = None
    ) -> None:
        """`state` is the state folder, unless it is a default one."""
        self.how_to_stop = how_to_stop(state)
        self._hint = Text(self.how_to_stop, style="dim")
        self._started: events.NodeStarted | None = None
        self._is_told_voters = False
        self.can_ask = may_ask and console.is_terminal and sys.stdin is not None and sys.stdin.isatty()
        self._totals, self.is_detailed = totals, is_detailed
        self._work = self._doing = "starting"
        """The peer's work, and the line that shows it: the cause of a wait takes its place."""
        self._waits = WaitCauses()
        self._figures: dict[str, str] = dict.fromkeys(("peers", "loss", "pace", "relayed", "refused", "held out"), "")
        self._peers = self._voters = self._refused = 0
        self._failed_round = self._tenth = -1
        self._status_at = 0.0
        self._traffic = self._alarm = ""
        self._held_out: events.HeldOutLoss | None = None
        self.reach = self.memory_mode = self.sandbox = ""
        """How others reach this machine, and the trainer's memory mode and sandbox level, as they were last known."""
        self._first_step: Progress | None = None
        """From the node's start to the first step. Its bar pulses until the trainer reports a share."""
        self.shown_selection = ""
        """The sentence on the data folder that the user has read already."""
        self.is_gateway = False
        self.how_to_sign = "tapestry run sign INVITE --identity KEY"
        self._awaited: list[str] = []
        self.console = console
        self._live = Live(self._lines(), console=console, refresh_per_second=4, transient=True)

    def __enter__(self) -> Self:
        if self.console.is_terminal:
            self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()

    def say(self, text: str, style: str = "") -> None:
        print_line(self.console, text, style)

    def detail(self, text: str, style: str = "") -> None:
        if self.is_detailed:
            self.say(text, style)

    def warn(self, warnings: Iterable[str]) -> None:
        for text in warnings:
            self.say(text, "yellow")

    def show_data_selection(self, choice: DataSelection) -> None:
        """Names the files that are trained on and those that are left out, once, and keeps them for `--json`."""
        if choice.sentence != self.shown_selection:
            self.shown_selection = choice.sentence
            self.say(choice.sentence)
        self._totals.fields.update(choice.for_peer().about_files)

    def show_sandbox(self, chosen: SandboxChoice, *, has_text: bool) -> None:
        self.sandbox = level = chosen.level
        say = self.say if self.is_gateway or level == NONE or (has_text and level != CONFINED) else self.detail
        say(chosen.gateway_sentence if self.is_gateway else chosen.sentence, "yellow" if level == NONE else "")
        self.warn(filter(None, [chosen.fewer]))

    def show_stopping(self) -> None:
        """Safe in a signal handler, since it writes nothing: the next refresh shows it."""
        self._hint.plain = "stopping after the step in progress; Ctrl+C again stops at once"
        self._hint.style = "yellow"

    def show_idle(self, text: str) -> None:
        """Shows what the machine does while no peer runs."""
        self._work, self._waits, self._started, self._first_step = text, WaitCauses(), None, None
        self._figures.update(peers="", pace="")
        self._show(text, says_so=True)

    def _show(self, text: str, *, says_so: bool) -> None:
        """`says_so`: also print a line if the output is no terminal."""
        if text != self._doing and says_so and not self.console.is_terminal:
            self.say(text)
        self._doing = text
        self._live.update(self._lines())

    def see(self, stamped: events.Stamped) -> None:
        event = stamped.event
        is_wanted = self.is_detailed or (isinstance(event, events.VotersChanged) and self._voters == 1)
        is_wanted |= isinstance(event, events.CheckpointBudget)
        for text, style in describe_event(event):
            if is_wanted or (style.endswith(("yellow", "red")) and not isinstance(event, _FOR_OPERATORS)):
                self.say(replace_own_id(self._totals.fields["peer_id"], text), style)
        is_news = not self.is_detailed and isinstance(event, _MILESTONES)
        match event:
            case events.Note():
                is_news = bool(event.holds_up) and not (self.is_detailed or event.is_warning)  # else it is printed
                if event.holds_up in ("trainer", "files"):
                    self._figures["pace"] = ""
            case events.StateProgress():
                tenth = 10 * event.pieces // max(1, event.pieces_total)
                is_news, self._tenth = tenth != self._tenth, tenth
            case events.NodeStarted():
                self._started = event
            case events.IslandBegan() if self._started is not None and self._started.address:
                # The missing voter may be the only node that the run's invite names.
                invite = encode(Invite(self._started.run_id, (self._started.address,)))
                self.say(f"an invite that leads through this machine: {invite}", "yellow")
            case events.VotersChanged():
                self._voters, self._is_told_voters = len(event.voters), True
            case events.RoundCommitted() if event.voters != self._voters and not self._is_told_voters:
                self._voters = event.voters
                if event.is_thin and self.is_detailed:
                    whom = "the only voter" if event.voters == 1 else f"one of the {event.voters} voters"
                    self.say(f"rounds would stop without {whom}, until others join", "yellow")
            case events.TrainingProgress() | events.UpdateReady():
                self._figures["loss"] = f"loss {event.loss:.3f}" if isfinite(event.loss) else ""
                if isinstance(event, events.TrainingProgress):
                    self._figures["pace"] = f"{event.tokens_per_s:,.0f} tokens/s"
            case events.Reachable() if event.how != self.reach and not self.is_detailed:
                self.reach = event.how
                self.say(*messages.describe_reachability(event))
            case events.TrainerSetUp() if self.memory_mode not in ("", event.rung) and not self.is_detailed:
                self.memory_mode = event.rung
                self.say(f"the trainer is now {event.reason}", "yellow")
            case events.Traffic():
                self._traffic = (
                    f"traffic both ways: {format_size(event.bytes)}, {format_size(event.bytes_per_day)} a day"
                )
                if not self.console.is_terminal:
                    self.say(self._traffic)
            case events.HeldOutLoss():
                self._held_out = event
                self._figures["held out"] = f"held-out loss {event.loss:.3f} after round {event.round}"
            case events.LossJumped() | events.LossStalled():
                ((self._alarm, _),) = describe_event(event)
            case events.MembersAwaited():
                before, self._awaited = self._awaited, messages.describe_awaited_members(event)
                self.warn(line for line in self._awaited if line not in before)
                if set(event.proposals) - set(before):
                    self.say(f"to read and sign: {self.how_to_sign}", "yellow")
            case events.LossRecovered():
                self._alarm = ""
            case events.BytesOut():
                self._figures["peers"] = f"{event.peers} peers"
                if (old := self._held_out) is not None and (age := event.round - old.round) > 1:
                    self._figures["held out"] = (
                        f"held-out loss {old.loss:.3f} after round {old.round}, {age} rounds ago"
                    )
                if relayed := event.by_kind.get("relayed"):
                    self._figures["relayed"] = f"{relayed / 1e6:.2f} MB relayed"
            case events.FrameRefused() if self.is_detailed:
                self._refused += 1
                self._figures["refused"] = f"{self._refused} frames refused"
            case _:
                pass
        has_trainer = self._started is None or not self._started.is_auxiliary
        self._work = activity_after(event, has_trainer=has_trainer, is_gateway=self.is_gateway) or self._work
        self._waits.see(event)
        self._follow_first_step(event)
        is_download = isinstance(event, events.StateProgress)
        self._show(self._work if is_download else self._waits.status_line(self._work), says_so=is_news)
        if not self.is_detailed and not self.console.is_terminal:
            for text in self._brief_log(event, stamped.at):
                self.say(text)

    def _follow_first_step(self, event: events.AnyEvent) -> None:
        match event, self._first_step:
            case events.NodeStarted(), _:
                self._first_step = Progress("first step", BarColumn(), TimeElapsedColumn(), console=self.console)
            case events.TrainerSetUp(), Progress(tasks=[]) as bar:
                bar.add_task("", total=None)
            case events.Note(done=done), Progress(tasks=[task]) as bar if done:
                bar.update(task.id, total=1, completed=done)
            case events.TrainingProgress() | events.PrivacyBudgetSpent() | events.NodeStopped(), _:
                self._first_step = None
            case _:
                pass

    def _brief_log(self, event: events.AnyEvent, at: float) -> Iterator[str]:
        if isinstance(event, events.RoundCommitted):
            yield from (", ".join(filter(None, (text, self._figures["loss"]))) for text, _ in describe_event(event))
        elif isinstance(event, events.RoundAborted) and event.round != self._failed_round:
            self._failed_round = event.round
            yield from (f"{text}; trying again" for text, _ in describe_event(event))
        elif isinstance(event, events.BytesOut):
            if self._peers not in (0, event.peers):
                yield f"peers in the run: {event.peers}, before {self._peers}"
            self._peers = event.peers
        self._status_at = self._status_at or at
        if not 0 <= at - self._status_at < _STATUS_EVERY_S:  # a clock that was set back counts as a minute
            self._status_at = at
            yield f"{self._doing}; {self._totals.contribution.sentence}"

    def _lines(self) -> Group:
        figures = " · ".join(filter(None, (*self._figures.values(), self._traffic)))
        work = Text(printable(self._doing), style="bold")
        alarm = [Text(self._alarm, style="bold red")] if self._alarm else []
        given = Text(self._totals.contribution.sentence)
        awaited = (Text(printable(line), "yellow") for line in self._awaited)
        return Group(*alarm, *awaited, work, *filter(None, [self._first_step]), Text(figures), given, self._hint)
