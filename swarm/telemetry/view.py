"""Turns the facts about a swarm (`facts.py`) into the `View`, the immutable tables that every display draws.

`view(facts, now_s)` is pure. The figures are the peers' own claims, unless a row says that its record was verified.
Bytes are payload bytes since the sender's node started.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean
from typing import NamedTuple

import msgspec

from swarm.telemetry.facts import Facts, PeerFacts, RoundFacts, record_of, reported_digests, value_of
from swarm.telemetry.scoreboard import ScoreRow, describe_alarms, find_alarms, score_rows
from swarm.telemetry.seen import RecordSeen, RoundFigures, RunSeen

SHOWN_ROUNDS = 120
SHOWN_LINKS = 24
"""The maximum number of peers in the matrix of links. A larger swarm is shown by region."""
SILENT_AFTER_S = 45.0
"""A peer that has not been seen for longer than this is shown as silent. Announcements live for 30 s."""
_MAX_SILENT_AFTER_S = 90.0
"""In a run with long rounds, peers renew their announcements only once a minute."""
_GONE_PHASES = ("leaving", "finished", "stopped")
"""The phases with which a peer says goodbye."""
_TRAINING_STATES = ("joining", "training", "ready")
UNPLACED = "elsewhere"
"""The region of a peer whose region is unknown."""
OTHERS = "others"
"""The name for all bootstrap nodes and observers together, in the matrix of links."""
_SELF_REPORTED_FIELDS = frozenset({"isolation", "bytes_by_kind"})
"""The fields of a peer that come only from its log or its summary."""


class RegionRow(msgspec.Struct, frozen=True, kw_only=True):
    """One row of the table of regions."""

    name: str
    jurisdictions: tuple[str, ...]
    peers: int
    live: int
    members: int
    tokens_per_s: float
    loss: float | None
    """The mean loss of the region's peers, weighted by their tokens, in the last round that has one."""
    inside_bytes: int | None
    across_bytes: int | None
    """The bytes sent within and beyond the region by its peers that report them, or None if none does."""
    trainers: int = 0
    live_trainers: int = 0
    """These two count like `peers` and `live`, but without servers."""


class PeerRow(msgspec.Struct, frozen=True, kw_only=True):
    """One row of the table of peers."""

    peer: str
    name: str
    """The end of the peer's id, by which people tell peers apart."""
    region: str
    member: str
    state: str
    """One of "training", "ready" (it has an update), "auxiliary", "joining", "halted", "finished", "leaving", "stopped"
    and "silent"."""
    reports_figures: bool = msgspec.field(name="tells")
    """Whether the peer reports more than the DHT and the records show, namely traffic, refusals and isolation."""
    round: int
    tokens_per_s: float
    loss: float | None
    held_out: float | None = None
    """Its newest loss on text that it never trains on, for the Shared Base of `held_out_round`."""
    held_out_round: int | None = None
    isolation: str
    """The level of its trainer's sandbox."""
    reach: str
    """How it can be reached, such as "direct" or "behind NAT"."""
    sent_bytes: int
    refused: int
    """The number of messages that it has refused."""
    denied: int
    """How often its data policy has denied sending an update."""
    aborted: int
    """The number of its aborted attempts at rounds."""
    lost: int
    """How often it has lost another peer during a round."""
    epsilon: float | None
    """The differential privacy budget that it has spent, if it trains with one."""
    delta: float | None
    seen_s_ago: float | None
    """The time since it was last seen, or None for a peer that is known only from records."""
    is_server: bool = False
    """Whether it takes part without training, as far as is known."""

    @property
    def is_live(self) -> bool:
        """Whether the peer still takes part in the run."""
        return self.state not in ("silent", "leaving", "stopped")


class RoundRow(msgspec.Struct, frozen=True, kw_only=True):
    """One row of the table of rounds."""

    round: int
    committed: bool
    verified: bool
    """Whether a record with a quorum's signatures was checked here."""
    states_differ: bool = msgspec.field(name="apart")
    """Whether peers report different states for this round, which must never happen."""
    at: float
    attempt: int
    peers: int
    counted: int
    """The number of peers whose updates counted."""
    votes: int | None
    """The number of signatures in the record, or None without a record."""
    voters: int
    form_s: float | None
    """The time to form the round's roster."""
    reduce_s: float | None
    """The time of the all-reduce."""
    seconds: float | None
    """The time from a peer's update to its new Shared Base. Like the two fields above, it is the slowest peer's."""
    tokens: int
    inside_bytes: int | None
    across_bytes: int | None
    """The bytes sent within and between regions in this round by the peers that report them, or None if none does."""
    loss: dict[str, float]
    """The mean loss in each region."""
    held_out: float | None = None
    """The mean of the peers' latest losses on text that they never train on, if any of them has scored this round."""
    state_digest: str
    accepting: float | None
    rejecting: float | None
    """The weights of the votes on quality if the members rejected the round's model, and otherwise None."""
    is_empty: bool = False
    """Whether the round has no updates, and only changes voters or rules."""
    counted_tokens: int | None = None
    """What the round adds to the run's tokens, or None without a record. `tokens` has the peers' own claims."""
    trainers: int = 0
    """This counts like `peers`, but without servers."""


class Links(msgspec.Struct, frozen=True, kw_only=True):
    """The matrix of the bytes sent between each two peers or regions."""

    names: tuple[str, ...]
    regions: tuple[str, ...]
    bytes: tuple[tuple[int, ...], ...]
    """The matrix, indexed by sender and then by recipient."""
    peers: tuple[str, ...] = ()
    """The id of the peer behind each name, unless the names are those of regions."""


class Totals(msgspec.Struct, frozen=True, kw_only=True):
    """The sums over all peers."""

    peers: int
    live: int
    reporting_peers: int = msgspec.field(name="telling")
    """The number of peers that report their own figures. Only they are in the counts below."""
    tokens_per_s: float
    sent_bytes: int
    inside_bytes: int
    across_bytes: int
    by_kind: dict[str, int]
    refused: int
    denied: int
    aborted: int
    lost: int
    """How often a peer has lost another one during a round. `lost_trainers` counts peers instead."""
    epsilon: float | None
    """The largest privacy budget that any peer has spent."""
    trainers: int = 0
    live_trainers: int = 0
    """These two count like `peers` and `live`, but without servers. Displays call them peers."""
    lost_trainers: int = 0
    """The trainers that were seen, and have then gone silent without a goodbye."""
    left_trainers: int = 0
    """The trainers that have said goodbye, for example to pause."""
    live_servers: int = 0


class View(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a display shows about a swarm at one moment."""

    at: float
    run: RunSeen | None
    head: int
    """The last committed round. If no round is shown, this is the last one that a peer reports."""
    state_digest: str
    totals: Totals
    regions: tuple[RegionRow, ...]
    peers: tuple[PeerRow, ...]
    rounds: tuple[RoundRow, ...]
    """The recent rounds, oldest first."""
    links: Links
    remarks: tuple[str, ...]
    scores: tuple[ScoreRow, ...] = ()
    """The members' scoreboard."""


class _Traffic(NamedTuple):
    """The bytes that a peer has sent within its region and beyond it, from its node's start up to a round."""

    round: int = 0
    inside_bytes: int = 0
    across_bytes: int = 0


def view(facts: Facts, now_s: float) -> View:
    """Return the view at `now_s`, in Unix seconds. For the logs of a run that has ended, pass their last time."""
    peer_rows = _peer_rows(facts, now_s)
    peers = tuple(sorted(peer_rows, key=lambda row: (row.region == UNPLACED, row.region, row.member, row.peer)))
    rounds = tuple(_round_rows(facts, peers))
    committed = [row for row in rounds if row.committed]
    traffic = _latest_traffic(facts)
    scoreboard = () if facts.scoreboard is None else facts.scoreboard.peers
    remarks = describe_alarms(list(find_alarms(scoreboard).values()))
    for _, remark in sorted(facts.remarks.items()):
        remarks += remark.text.splitlines()
    return View(
        at=now_s,
        run=facts.run,
        head=max((row.round for row in committed or peers), default=0),
        state_digest=_newest_state_digest(committed),
        totals=_totals(facts, peers, traffic),
        regions=tuple(_region_rows(facts, peers, committed, traffic)),
        peers=peers,
        rounds=rounds,
        links=_links(facts, peers),
        remarks=tuple(remarks),
        scores=score_rows(scoreboard),
    )


def _newest_state_digest(committed: Sequence[RoundRow]) -> str:
    for row in reversed(committed):
        # A round without updates leaves the state unchanged, and logs do not report its digest.
        if row.state_digest or not row.is_empty:
            return row.state_digest
    return ""


def _latest_traffic(facts: Facts) -> dict[str, _Traffic]:
    """Return each peer's running totals as of the newest round for which it has reported them."""
    traffic = dict.fromkeys(facts.peers, _Traffic())
    for number in sorted(facts.rounds):
        for peer, figures in facts.rounds[number].figures.items():
            if figures.inside_bytes is not None and figures.across_bytes is not None:
                traffic[peer] = _Traffic(number, figures.inside_bytes, figures.across_bytes)
    return traffic


def _totals(facts: Facts, peers: Sequence[PeerRow], traffic: dict[str, _Traffic]) -> Totals:
    live = [row for row in peers if row.is_live]
    trainers = [row for row in peers if not row.is_server]
    bytes_by_kind = Counter[str]()
    for peer_facts in facts.peers.values():
        bytes_by_kind.update(value_of(peer_facts, "bytes_by_kind", dict, {}))
    return Totals(
        peers=len(peers),
        live=len(live),
        reporting_peers=sum(1 for row in peers if row.reports_figures),
        tokens_per_s=sum(row.tokens_per_s for row in live),
        sent_bytes=sum(row.sent_bytes for row in peers),
        inside_bytes=sum(totals.inside_bytes for totals in traffic.values()),
        across_bytes=sum(totals.across_bytes for totals in traffic.values()),
        by_kind=dict(bytes_by_kind.most_common()),
        refused=sum(row.refused for row in peers),
        denied=sum(row.denied for row in peers),
        aborted=sum(row.aborted for row in peers),
        lost=sum(row.lost for row in peers),
        epsilon=_max_known(row.epsilon for row in peers),
        trainers=len(trainers),
        live_trainers=sum(1 for row in trainers if row.is_live),
        # Of a peer that is known only from records, nobody here knows how it went.
        lost_trainers=sum(1 for row in trainers if row.state == "silent" and row.seen_s_ago is not None),
        left_trainers=sum(1 for row in trainers if row.state in ("leaving", "stopped")),
        live_servers=sum(1 for row in live if row.is_server),
    )


def _peer_rows(facts: Facts, now_s: float) -> list[PeerRow]:
    round_s = 0.0 if facts.run is None else facts.run.longest_round_s
    silent_after_s = max(SILENT_AFTER_S, min(round_s, _MAX_SILENT_AFTER_S))
    rows = {
        peer: _peer_row(peer, known, _state_of(known, now_s - silent_after_s), now_s)
        for peer, known in facts.peers.items()
    }
    if any(row.is_live for row in rows.values()):
        rows |= _rows_from_logged_roster(facts, rows)
    return list(rows.values())


def _state_of(facts: PeerFacts, seen_since: float) -> str:
    """Return a peer's state. It counts as gone unless it has been seen since this time, and since it last vanished."""
    phase = value_of(facts, "phase", str, "joining")
    if facts.seen_at < max(seen_since, facts.vanished_at):
        return "stopped" if phase in _GONE_PHASES else "silent"
    if phase in ("joining", "training") and value_of(facts, "is_auxiliary", bool, False):
        return "auxiliary"
    return phase


def _is_server(facts: PeerFacts) -> bool:
    """Return whether a peer only assists. The phase cannot tell, because a trainer that rests is auxiliary too."""
    assists = value_of(facts, "has_assisted", bool, False) or value_of(facts, "is_auxiliary", bool, False)
    return assists and not value_of(facts, "has_trained", bool, False)


def _rows_from_logged_roster(facts: Facts, rows: dict[str, PeerRow]) -> dict[str, PeerRow]:
    """Return live rows for the peers whose own logs are not at hand, but which a log names in its last round."""
    logged_rounds = [number for number, known in facts.rounds.items() if known.peers and record_of(facts, number)]
    number = max(logged_rounds, default=0)
    record = record_of(facts, number) if number else None
    if record is None:
        return {}

    absent_members = () if facts.absence is None else facts.absence.members
    live_rows: dict[str, PeerRow] = {}
    for participant in record.participants:
        row = rows.get(participant.peer)
        if row is not None and row.seen_s_ago is None and row.member not in absent_members:
            state = "training" if participant.tokens else "auxiliary"
            speed = participant.tokens_per_s if participant.tokens else 0.0
            live_rows[row.peer] = msgspec.structs.replace(row, state=state, round=number, tokens_per_s=speed)
    return live_rows


def _peer_row(peer: str, facts: PeerFacts, state: str, now_s: float) -> PeerRow:
    return PeerRow(
        peer=peer,
        name=peer[-6:],
        region=value_of(facts, "region", str, "") or UNPLACED,
        member=value_of(facts, "member", str, ""),
        state=state,
        reports_figures=not _SELF_REPORTED_FIELDS.isdisjoint(facts.latest),
        round=value_of(facts, "round", int, 0),
        tokens_per_s=float(value_of(facts, "tokens_per_s", float, 0.0)) if state in _TRAINING_STATES else 0.0,
        loss=value_of(facts, "loss", float, None),
        held_out=value_of(facts, "held_out", float, None),
        held_out_round=value_of(facts, "held_out_round", int, None),
        isolation=value_of(facts, "isolation", str, ""),
        reach=value_of(facts, "reach", str, ""),
        sent_bytes=sum(value_of(facts, "bytes_by_kind", dict, {}).values()),
        # These counts may come from the peer's log, from its summary, or from both.
        refused=max(facts.refused, value_of(facts, "reported_refused", int, 0)),
        denied=max(facts.denied, value_of(facts, "reported_denied", int, 0)),
        aborted=max(facts.aborted, value_of(facts, "reported_aborted", int, 0)),
        lost=max(facts.lost, value_of(facts, "reported_lost", int, 0)),
        epsilon=value_of(facts, "epsilon", float, None),
        delta=value_of(facts, "delta", float, None),
        seen_s_ago=max(0.0, now_s - facts.seen_at) if facts.seen_at else None,
        is_server=_is_server(facts),
    )


def _round_rows(facts: Facts, peers: Sequence[PeerRow]) -> Iterable[RoundRow]:
    """Yield the recent rounds. A row is made from the peers' reports, and then corrected by the record, if any."""
    region_of = {row.peer: row.region for row in peers}
    servers = {row.peer for row in peers if row.is_server}
    traffic_meter = _TrafficMeter()
    held_out_by_round = held_out_means({number: known.figures for number, known in facts.rounds.items()})
    for number in sorted(facts.rounds)[-SHOWN_ROUNDS:]:
        known = facts.rounds[number]
        inside_bytes, across_bytes = traffic_meter.measure(number, known)
        record = record_of(facts, number)
        digests = reported_digests(facts, number)
        if record is not None:
            digests.add(record.state_digest)
        was_committed = known.digests or known.record is not None
        if was_committed and not digests:  # the round was rolled back, and has not been repeated yet
            continue

        roster = known.peers if record is None else [participant.peer for participant in record.participants]
        reports = known.figures.values()
        row = RoundRow(
            round=number,
            committed=bool(digests) or any(figures.committed for figures in reports),
            verified=False,
            states_differ=len(digests) > 1,
            at=min((figures.at for figures in reports if figures.committed), default=0.0),
            attempt=known.attempt,
            peers=len(known.peers),
            trainers=len(set(roster) - servers),
            counted=len(known.contributors),
            votes=None,
            voters=known.voters,
            form_s=_max_known(figures.form_s for figures in reports),
            reduce_s=_max_known(figures.reduce_s for figures in reports),
            seconds=_max_known(figures.seconds for figures in reports),
            tokens=sum(figures.tokens for figures in reports),
            inside_bytes=inside_bytes,
            across_bytes=across_bytes,
            loss=mean_losses(known.figures, region_of),
            held_out=held_out_by_round.get(number),
            state_digest=min(digests, default=""),
            is_empty=known.is_empty,
            accepting=known.accepting,
            rejecting=known.rejecting,
        )
        yield row if record is None else _with_record(row, record)


def held_out_means(reports_by_round: Mapping[int, dict[str, RoundFigures]]) -> dict[int, float]:
    """Return the mean held-out loss of each round that a peer has scored.

    Members score different rounds on different texts, so the mean of one round's own scores would jump between their
    levels. Each peer of a round therefore counts with its latest score.
    """
    latest: dict[str, float] = {}
    means: dict[int, float] = {}
    for number, reports in sorted(reports_by_round.items()):
        new_losses = {peer: figures.held_out for peer, figures in reports.items() if figures.held_out is not None}
        latest |= new_losses
        if new_losses:
            means[number] = fmean(latest[peer] for peer in reports if peer in latest)
    return means


def _with_record(row: RoundRow, record: RecordSeen) -> RoundRow:
    """Return a row in which the figures of a verified record replace those that peers have reported."""
    return msgspec.structs.replace(
        row,
        verified=True,
        attempt=record.attempt,
        peers=len(record.participants),
        counted=sum(1 for participant in record.participants if participant.counted),
        votes=len(record.votes),
        voters=record.voters,
        tokens=sum(participant.tokens for participant in record.participants),
        counted_tokens=record.counted_tokens,
        state_digest=record.state_digest,
        is_empty=record.is_empty,
        accepting=record.accepting,
        rejecting=record.rejecting,
    )


class _TrafficMeter:
    """Turns the running totals that peers report into the bytes of single rounds. Give it the rounds in order."""

    def __init__(self) -> None:
        self._last_totals: dict[str, _Traffic] = {}

    def measure(self, number: int, known: RoundFacts) -> tuple[int | None, int | None]:
        """Return the bytes sent within and between regions in a round, or None for both if no peer's are known.

        A peer counts only if its totals after the previous round are known too.
        """
        inside_bytes = 0
        across_bytes = 0
        is_known = False
        for peer, figures in known.figures.items():
            if figures.inside_bytes is None or figures.across_bytes is None:
                continue
            previous = self._last_totals.get(peer, _Traffic())
            self._last_totals[peer] = _Traffic(number, figures.inside_bytes, figures.across_bytes)
            if figures.inside_bytes < previous.inside_bytes or figures.across_bytes < previous.across_bytes:
                previous = _Traffic(round=number - 1)  # the node was restarted, so its totals began again from zero
            if previous.round == number - 1:
                inside_bytes += figures.inside_bytes - previous.inside_bytes
                across_bytes += figures.across_bytes - previous.across_bytes
                is_known = True
        return (inside_bytes, across_bytes) if is_known else (None, None)


def mean_losses(reports: dict[str, RoundFigures], group_of: Mapping[str, str]) -> dict[str, float]:
    """Return the mean loss of each group of peers, such as a region or a member, weighted by tokens."""
    weighted_sums = defaultdict[str, float](float)
    weights = defaultdict[str, float](float)
    for peer, figures in reports.items():
        if figures.loss is not None:
            group = group_of.get(peer, UNPLACED)
            weight = float(max(figures.tokens, 1))
            weighted_sums[group] += figures.loss * weight
            weights[group] += weight
    return {group: weighted_sums[group] / weights[group] for group in sorted(weights)}


def _region_rows(
    facts: Facts, peers: Sequence[PeerRow], rounds: Sequence[RoundRow], traffic: dict[str, _Traffic]
) -> Iterable[RegionRow]:
    charter_regions = {} if facts.run is None else facts.run.regions
    peer_regions = {row.region for row in peers}
    names = sorted({*charter_regions, *peer_regions} - {UNPLACED})
    if UNPLACED in peer_regions:
        names.append(UNPLACED)

    for name in names:
        rows = [row for row in peers if row.region == name]
        live = [row for row in rows if row.is_live]
        has_reports = any(row.reports_figures for row in rows)
        losses = [row.loss[name] for row in rounds if name in row.loss]
        yield RegionRow(
            name=name,
            jurisdictions=charter_regions.get(name, ()),
            peers=len(rows),
            live=len(live),
            members=len({row.member for row in rows if row.member}),
            tokens_per_s=sum(row.tokens_per_s for row in live),
            loss=losses[-1] if losses else None,
            inside_bytes=sum(traffic[row.peer].inside_bytes for row in rows) if has_reports else None,
            across_bytes=sum(traffic[row.peer].across_bytes for row in rows) if has_reports else None,
            trainers=sum(1 for row in rows if not row.is_server),
            live_trainers=sum(1 for row in live if not row.is_server),
        )


def _links(facts: Facts, peers: Sequence[PeerRow]) -> Links:
    """Return the bytes sent between peers, or between regions if there are too many peers to draw."""
    if len(peers) > SHOWN_LINKS:
        return _links_between_regions(facts, peers)
    return _links_between_peers(facts, peers)


def _links_between_regions(facts: Facts, peers: Sequence[PeerRow]) -> Links:
    region_of = {row.peer: row.region for row in peers}
    sent_bytes = Counter[tuple[str, str]]()
    for row in peers:
        for link in value_of(facts.peers[row.peer], "links", tuple, ()):
            recipient_region = region_of.get(link.peer, link.region or UNPLACED)
            sent_bytes[row.region, recipient_region] += link.bytes

    regions = tuple(sorted({region for pair in sent_bytes for region in pair}))
    return Links(names=regions, regions=regions, bytes=_to_matrix(sent_bytes, regions))


def _links_between_peers(facts: Facts, peers: Sequence[PeerRow]) -> Links:
    """Return the bytes between the known peers and those in rosters. All other recipients share the name `OTHERS`."""
    region_of = {row.peer: row.region for row in peers}
    short_names = {row.peer: row.name for row in peers}
    in_rosters = {peer for known in facts.rounds.values() for peer in known.peers}

    sent_bytes = Counter[tuple[str, str]]()
    for row in peers:
        for link in value_of(facts.peers[row.peer], "links", tuple, ()):
            if link.peer in short_names or link.peer in in_rosters:
                recipient = link.peer
                short_names.setdefault(recipient, recipient[-6:])
                region_of.setdefault(recipient, link.region or UNPLACED)
            else:
                recipient = OTHERS
            sent_bytes[row.peer, recipient] += link.bytes
    if not sent_bytes:
        return Links(names=(), regions=(), bytes=())

    order = list(short_names)
    if any(recipient == OTHERS for _, recipient in sent_bytes):
        order.append(OTHERS)
    return Links(
        names=tuple(short_names.get(peer, peer) for peer in order),
        regions=tuple(region_of.get(peer, UNPLACED) for peer in order),
        bytes=_to_matrix(sent_bytes, order),
        peers=tuple(order),
    )


def _to_matrix(sent_bytes: Counter[tuple[str, str]], order: Sequence[str]) -> tuple[tuple[int, ...], ...]:
    """Arrange the bytes of each pair of sender and recipient as rows and columns in this order."""
    rows: list[tuple[int, ...]] = []
    for sender in order:
        rows.append(tuple(sent_bytes[sender, recipient] for recipient in order))
    return tuple(rows)


def _max_known(values: Iterable[float | None]) -> float | None:
    return max((value for value in values if value is not None), default=None)
