"""The screen of a running peer. In a terminal, a live display keeps its activity, figures and totals in place.

A detailed screen also prints every message. A brief one prints only warnings that a volunteer can act on. Without a
terminal it adds the steps of joining, the rounds, changes in the number of peers, and the totals once a minute.
While the peer waits, the cause is shown in place of its activity (`WaitCauses`). Below that are the time of the open
round and a bar for the whole run (`ProgressWatch`). Without a terminal, a wait for the trainer is repeated with its
duration (`WaitLog`).
"""

import sys
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from math import isfinite
from pathlib import Path
from typing import Self

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.progress import BarColumn, Progress, TimeElapsedColumn
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from peers.data.choice import DataSelection
from peers.machine.sandbox_level import SandboxChoice
from peers.running import messages
from peers.running.activity import Activity
from peers.running.invites import sign_command
from peers.running.member_news import MemberNews
from peers.running.messages import describe_event, how_to_stop, replace_own_id
from peers.running.progress import ProgressWatch, RunState
from peers.running.totals import Totals
from peers.running.wait_causes import WaitCauses
from peers.running.wait_log import WaitLog
from peers.terminal.figures import format_count, format_size
from peers.terminal.wrapping import print_line
from swarm import events
from swarm.clock import unix_s
from swarm.net.invite import Invite, encode
from swarm.node.discovery.known_runs import RunAtAddress
from swarm.sandbox.levels import CONFINED, NONE
from swarm.telemetry import waiting
from swarm.telemetry.scoreboard import GETTING_WORSE
from swarm.telemetry.scores import describe_score
from swarm.text.escaping import printable

_STATUS_EVERY_S = 60.0
_MAX_LIVE_SCORES = 4
_BAR_COLUMNS = 24
_FOR_OPERATORS = (events.NodeStarted, events.Reachable, events.PeerLost, events.FrameRefused, events.UpdateLate)
"""A brief screen leaves out even the warnings of these events."""
_MILESTONES = (events.CharterReady, events.StateReady, events.TrainerReady, events.IslandBegan, events.QuorumMissing)
"""After these events, a brief screen without a terminal prints its status line."""


class _Figures:
    """The line of figures in the live display, with the alarm about the loss and the peer's own scores."""

    def __init__(self, *, is_detailed: bool) -> None:
        self._is_detailed = is_detailed
        names = ("peers", "loss", "pace", "relayed", "refused", "traffic")
        self.texts: dict[str, str] = dict.fromkeys(names, "")
        """Each figure as it is shown, in order. It is empty while it is unknown."""
        self.alarm = ""
        self.losing_members: set[str] = set()
        self.scores: dict[tuple[str, str], events.BaseScored] = {}
        """The newest score of each kind and name."""
        self._refused_frames = 0

    def line(self, run: RunState | None) -> str:
        texts = dict(self.texts)
        # The last round's peers are those that the run's page counts, but in a stalled run they may be long gone.
        if run is not None and (run.is_stalled or run.report.is_resting):
            texts.update(peers="", pace="")
        if run is not None and not texts["peers"] and run.report.trainers:
            texts["peers"] = format_count(run.report.trainers, "peer")
        return " · ".join(text for text in texts.values() if text)

    @property
    def score_lines(self) -> list[Text]:
        """A few of the scores, beginning with those that have got worse."""
        scores = sorted(self.scores.values(), key=lambda score: not score.is_worse)
        lines = [Text(describe_score(score), "yellow" if score.is_worse else "") for score in scores[:_MAX_LIVE_SCORES]]
        if len(scores) > len(lines):
            lines.append(Text(f"`tapestry status` shows all {len(scores)} scores", "dim"))
        return lines

    def update(self, event: events.AnyEvent) -> None:
        texts = self.texts
        match event:
            case events.Note(holds_up="trainer" | "files"):
                texts["pace"] = ""
            case events.TrainingProgress() | events.UpdateReady():
                texts["loss"] = f"loss {event.loss:.3f}" if isfinite(event.loss) else ""
                if isinstance(event, events.TrainingProgress):
                    texts["pace"] = f"{event.tokens_per_s:,.0f} tokens/s here"
            case events.Traffic():
                per_day = format_size(event.bytes_per_day)
                texts["traffic"] = f"traffic both ways: {format_size(event.bytes)}, {per_day} a day"
            case events.BaseScored():
                self.scores[event.kind, event.name] = event
            case events.LossJumped() | events.LossStalled():
                self.alarm, _ = describe_event(event)[0]
            case events.LossRecovered():
                self.alarm = ""
            case events.MemberScoreWorsened():
                self.losing_members.add(event.member)
            case events.MemberScoreRecovered():
                self.losing_members.discard(event.member)
            case events.NodeStarted():  # A new node repeats the alarms that still hold.
                self.losing_members.clear()
            case events.RoundCommitted():
                texts["peers"] = format_count(len(event.trained), "peer")
            case events.BytesOut():
                relayed_bytes = event.by_kind.get("relayed")
                if relayed_bytes:
                    texts["relayed"] = f"{relayed_bytes / 1e6:.2f} MB relayed"
            case events.FrameRefused() if self._is_detailed:
                self._refused_frames += 1
                texts["refused"] = f"{self._refused_frames} frames refused"
            case _:
                pass


class Screen:
    """Shows a peer's events to its user. Use it as a context manager around the peer's work, after all questions.

    Args:
        is_detailed: Whether to print every message.
        may_ask: Whether questions are allowed, if there is a terminal.
        state: The state folder, unless it is a default one.
    """

    def __init__(
        self, console: Console, totals: Totals, *, is_detailed: bool, may_ask: bool = False, state: Path | None = None
    ) -> None:
        self.console = console
        self.is_detailed = is_detailed
        self.can_ask = may_ask and console.is_terminal and sys.stdin is not None and sys.stdin.isatty()
        self.is_gateway = False
        self.is_host = False
        """Whether the user's command also serves the run, and has described it already."""
        self.how_to_stop = how_to_stop(state)
        self.invite = "INVITE"
        """The run's current invite, for the commands that the screen suggests."""
        self.member_key: Path | str = "KEY"
        self._totals = totals

        # What the user has already been told, so that only changes are reported.
        self.reach = ""
        """How other peers can reach this one, such as "direct" or "behind NAT"."""
        self.memory_mode = ""
        self.sandbox = ""
        self.shown_selection = ""
        self.run_at_address: RunAtAddress | None = None
        """The run that the user has named by its server's address, and has yet to agree to."""
        self.member_news = MemberNews()
        self._peers = 0
        self._voters = 0
        self._has_voter_events = False
        self._has_warned_of_one_voter = False
        self._has_logged_spent_plan = False
        self._last_failed_round: int | None = None
        self._download_tenth: int | None = None
        self._last_status_at = 0.0

        # The content of the live display.
        self._activity = Activity()
        self._progress = ProgressWatch()
        self._waits = WaitCauses()
        self._status_line = "starting"
        """The activity, or the cause of a wait in its place."""
        self._figures = _Figures(is_detailed=is_detailed)
        self._awaited: events.MembersAwaited | None = None
        """What the run is waiting for from its members, such as signatures."""
        self._first_step: Progress | None = None
        """A bar from the trainer's start to its first step. It pulses until the trainer reports its progress."""
        # With a state folder the whole hint is long, so it is printed once, where it can be copied in one piece.
        self._hint = Text(self.how_to_stop if state is None else "Ctrl+C stops it", style="dim")

        self._started: events.NodeStarted | None = None
        # The display is built anew for each refresh, because its times go on while no events come.
        self._live = Live(get_renderable=self._lines, console=console, refresh_per_second=4, transient=True)
        self._wait_log = WaitLog(self.print)
        self._displays = ExitStack()

    @property
    def how_to_sign(self) -> str:
        return sign_command(self.invite, self.member_key)

    def __enter__(self) -> Self:
        if self.console.is_terminal:
            self._live.start()
            self._displays.callback(self._live.stop)
        else:
            self._displays.enter_context(self._wait_log)
        return self

    def __exit__(self, *_: object) -> None:
        self._displays.close()

    @contextmanager
    def waiting(self, text: str) -> Generator[None]:
        """Show a spinner, or log lines without a terminal, during a slow step that precedes `with screen:`."""
        with self.console.status(text) if self.console.is_terminal else self._wait_log:
            self._wait_log.follow(text)
            yield

    def print(self, text: str, style: str = "") -> None:
        """Print a line."""
        print_line(self.console, text, style)

    def detail(self, text: str, style: str = "") -> None:
        """Print a line only if the screen is detailed."""
        if self.is_detailed:
            self.print(text, style)

    def warn(self, warnings: Iterable[str]) -> None:
        """Print each warning in yellow."""
        for text in warnings:
            self.print(text, "yellow")

    def show_data_selection(self, selection: DataSelection) -> None:
        """Name the files that are trained on and those that are left out, once, and keep them for `--json`."""
        if selection.trained and selection.sentence != self.shown_selection:
            self.shown_selection = selection.sentence
            self.print(selection.sentence)
        self._totals.fields.update(selection.for_peer().file_fields)

    def show_sandbox(self, sandbox: SandboxChoice, *, has_text: bool) -> None:
        """Report the sandbox. A brief screen does so only for a gateway, or if the sandbox is worryingly weak."""
        level = sandbox.level
        self.sandbox = level
        is_important = self.is_gateway or level == NONE or (has_text and level != CONFINED)
        if is_important or self.is_detailed:
            text = sandbox.gateway_sentence if self.is_gateway else sandbox.sentence
            self.print(text, "yellow" if level == NONE else "")
        if sandbox.rank_warning:
            self.warn([sandbox.rank_warning])

    def show_stopping(self) -> None:
        """Change the hint to say that the peer is stopping. This writes nothing, so it is safe in a signal handler."""
        self._hint.plain = "stopping after the step in progress; Ctrl+C again stops at once"
        self._hint.style = "yellow"

    def show_idle(self, text: str) -> None:
        """Show what the machine does while no peer runs."""
        self._activity = Activity(text)
        self._progress = ProgressWatch()
        self._waits = WaitCauses()
        self._awaited = None
        self._started = None
        self._first_step = None
        self._figures.texts.update(peers="", pace="")
        self._set_status_line(text, should_log=True)

    def _set_status_line(self, text: str, *, should_log: bool) -> None:
        """Set the status line. Without a terminal, print a changed one if `should_log` is set."""
        if text != self._status_line and should_log and not self.console.is_terminal:
            self.print(text)
        self._status_line = text
        is_awaiting_step = self._first_step is not None or self._waits.is_trainer_held_up
        self._wait_log.follow(text if is_awaiting_step else "")

    def see(self, stamped: events.Stamped) -> None:
        """Print an event's messages, and update the live display."""
        event = stamped.event
        self._print_messages(event)
        should_log_status = self._should_log_status(event)
        self._report_changes(event)
        self._figures.update(event)
        if isinstance(event, events.Traffic) and not self.console.is_terminal:
            self.print(self._figures.texts["traffic"])

        self._activity.see(event, is_gateway=self.is_gateway)
        self._waits.see(event)
        self._progress.see(stamped)
        self._follow_first_step(event)

        is_download = isinstance(event, events.StateProgress)
        activity = self._activity.text
        status_line = activity if is_download else self._waits.status_line(activity)
        self._set_status_line(status_line, should_log=should_log_status)
        if not self.console.is_terminal:
            self._log_spent_plan(stamped.at)
        if not self.is_detailed and not self.console.is_terminal:
            for text in self._brief_log(event, stamped.at):
                self.print(text)

    def _print_member_news(self, event: events.DocumentTaken) -> bool:
        """Announce a new key change or withdrawal, and return whether the document is one."""
        own_member = "" if self._started is None else self._started.member
        lines = self.member_news.lines_for(event, own_member)
        for text, style in lines:
            self.print(text, style)
        if event.member and event.member == own_member:
            self.member_key = "KEY"  # The file that the peer was started with may have the replaced key.
        return bool(lines)

    def _print_messages(self, event: events.AnyEvent) -> None:
        if isinstance(event, events.DocumentTaken) and self._print_member_news(event):
            return
        if isinstance(event, events.VotersChanged):
            self._print_voters(event)
            return
        shows_all = self.is_detailed or isinstance(event, events.CheckpointBudget)
        for text, style in describe_event(event):
            is_warning = style.endswith(("yellow", "red"))
            if shows_all or (is_warning and not isinstance(event, _FOR_OPERATORS)):
                self.print(replace_own_id(self._totals.fields["peer_id"], text), style)

    def _print_voters(self, event: events.VotersChanged) -> None:
        """Name the voters. A brief screen only warns of a single one, and says when that danger has passed."""
        started = self._started
        # Where volunteers take part, only the server can admit voters, and its own log has the warning.
        is_concerned = started is None or started.admission == "member" or started.peer in event.voters
        is_warning = len(event.voters) == 1 and is_concerned and not self.is_host
        if self.is_detailed or is_warning or self._has_warned_of_one_voter:
            for text, style in describe_event(event):
                self.print(replace_own_id(self._totals.fields["peer_id"], text), style)
        self._has_warned_of_one_voter = is_warning

    def _run_state(self, now_s: float) -> RunState | None:
        return self._progress.at(now_s, is_blocked=self._waits.is_blocked)

    def _log_spent_plan(self, at: float) -> None:
        """Print once what the live display would show all the time: that the run's plan is spent."""
        run = self._run_state(at)
        if run is None:
            return
        if run.is_plan_spent and not self._has_logged_spent_plan:
            self.print(run.describe_spent_plan(), "yellow")
        self._has_logged_spent_plan = run.is_plan_spent

    def _should_log_status(self, event: events.AnyEvent) -> bool:
        """Return whether a log should get the status line after this event. A download gets it at every tenth."""
        if isinstance(event, events.Note):
            is_already_printed = self.is_detailed or event.is_warning
            return bool(event.holds_up) and not is_already_printed
        if isinstance(event, events.StateProgress):
            previous_tenth = self._download_tenth
            self._download_tenth = 10 * event.pieces // max(1, event.pieces_total)
            return self._download_tenth != previous_tenth
        return not self.is_detailed and isinstance(event, _MILESTONES)

    def _report_changes(self, event: events.AnyEvent) -> None:
        """Print the messages that depend on earlier events."""
        match event:
            case events.NodeStarted():
                self._started = event
            case events.IslandBegan() if self._started is not None and self._started.address:
                # The peer has lost its quorum. The missing voter may be the only node that the run's invite names.
                invite = encode(Invite(self._started.run_id, (self._started.address,)))
                self.print(f"an invite that leads through this machine: {invite}", "yellow")
            case events.ServerMoved():
                self.invite = event.invite
            case events.VotersChanged():
                self._voters = len(event.voters)
                self._has_voter_events = True
            case events.RoundCommitted() if event.voters != self._voters and not self._has_voter_events:
                self._voters = event.voters
                if event.is_thin and self.is_detailed:
                    whom = "the only voter" if event.voters == 1 else f"one of the {event.voters} voters"
                    self.print(f"rounds would stop without {whom}, until others join", "yellow")
            case events.Reachable() if event.how != self.reach and not self.is_detailed:
                self.reach = event.how
                self.print(*messages.describe_reachability(event))
            case events.TrainerSetUp() if self.memory_mode not in ("", event.rung) and not self.is_detailed:
                self.memory_mode = event.rung  # the event's name for the memory mode
                self.print(f"the trainer is now {event.reason}", "yellow")
            case events.MembersAwaited():
                self.warn(waiting.describe_news(self._awaited, event, self.how_to_sign))
                self._awaited = event
            case _:
                pass

    def _follow_first_step(self, event: events.AnyEvent) -> None:
        """Create, advance or remove the bar that leads to the first step."""
        bar = self._first_step
        match event:
            case events.NodeStarted() if not event.is_auxiliary:
                columns = (BarColumn(_BAR_COLUMNS), "the first step is being prepared", TimeElapsedColumn())
                self._first_step = Progress(*columns, console=self.console)
            case events.TrainerReady() if self.is_gateway:  # It may have no job that makes steps.
                self._first_step = None
            case events.StateReady() | events.TrainerSetUp() if bar is not None and not bar.tasks:
                bar.add_task("", total=None)
            case events.Note() if event.done and bar is not None and bar.tasks:
                bar.update(bar.tasks[0].id, total=1, completed=event.done)
            case events.TrainingProgress() | events.UpdateReady() | events.RestBegan():
                self._first_step = None
            case events.PrivacyBudgetSpent() | events.NodeStopped():
                self._first_step = None
            case _:
                pass

    def _brief_log(self, event: events.AnyEvent, at: float) -> Iterator[str]:
        """Yield the lines that a brief screen prints in place of the live display when there is no terminal."""
        if isinstance(event, events.RoundCommitted):
            loss = self._figures.texts["loss"]
            for text, _ in describe_event(event):
                yield f"{text}, {loss}" if loss else text
            if self._peers not in (0, len(event.trained)):
                yield f"peers in the run: {len(event.trained)}, before {self._peers}"
            self._peers = len(event.trained)
        elif isinstance(event, events.RoundAborted) and event.round != self._last_failed_round:
            self._last_failed_round = event.round
            for text, _ in describe_event(event):
                yield f"{text}; trying again"
        elif isinstance(event, events.BaseScored):
            yield describe_score(event)

        if not self._last_status_at:
            self._last_status_at = at
        if not 0 <= at - self._last_status_at < _STATUS_EVERY_S:  # A clock that was set back counts as a minute.
            self._last_status_at = at
            yield f"{self._status_line}; {self._totals.contribution.sentence}"
            run = self._run_state(at)
            if run is not None:
                yield "; ".join(text for text in (run.describe_plan(), run.describe_round()) if text)

    def _lines(self) -> Group:
        """Return the live display. Its own thread calls this, while events may change the attributes."""
        run = self._run_state(unix_s())
        awaited = self._awaited
        first_step = self._first_step

        lines: list[RenderableType] = []
        if self._figures.alarm:
            lines.append(Text(self._figures.alarm, style="bold red"))
        if self._figures.losing_members:
            members = ", ".join(sorted(self._figures.losing_members))
            lines.append(Text(printable(f"{GETTING_WORSE} {members}: see `tapestry watch`"), style="bold red"))
        lines.append(Text(printable(self._status_line), style="bold"))
        if awaited is not None:
            awaited_lines = waiting.describe_awaited(awaited)
            lines += [Text(line, "yellow") for line in awaited_lines if line not in self._status_line]
        if first_step:
            lines.append(first_step)
        if run is not None:
            lines += _progress_rows(run)
        lines += [Text(self._figures.line(run)), *self._figures.score_lines]

        return Group(*lines, Text(self._totals.contribution.sentence), self._hint)


def _progress_rows(run: RunState) -> list[RenderableType]:
    """Return the rows of the live display on the open round and on the whole run."""
    rows: list[RenderableType] = []
    round_text = run.describe_round()
    if run.is_stalled:
        rows.append(Text(round_text, "bold red"))
    elif round_text:
        rows.append(Text(round_text, "yellow" if run.is_late else ""))

    plan_text = Text(run.describe_plan())
    if run.share is None:
        rows.append(plan_text)
    else:
        colour = "red" if run.is_stalled else "green"
        bar = ProgressBar(1, run.share, _BAR_COLUMNS, complete_style=colour, finished_style=colour)
        row = Table.grid(padding=(0, 1))
        row.add_row(bar, plan_text)
        rows.append(row)

    if run.is_plan_spent:
        rows.append(Text(run.describe_spent_plan(), "yellow"))
    return rows
