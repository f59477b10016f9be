"""The event logs of a made-up run with three peers in two regions, for tests of dashboards.

In round r, the peer with index i (0, 1 or 2) trains on 100 * (i + 1) tokens, at a loss of 4 - r / 2 + i / 4. It sends
1,000 bytes to each other peer in every round. In the end, the third peer refuses one frame.
"""

from pathlib import Path

from swarm import events
from swarm.telemetry.seen import LoggedEvent

BEGAN_AT = 1_790_000_000.0
SAMPLE_PEERS = {"12D3KooWada": ("eu", "ada"), "12D3KooWbob": ("eu", "bo"), "12D3KooWcyn": ("asia", "cy")}
"""Each peer's id, with its region and its member."""
SAMPLE_ROUNDS = 4


def make_run_events(rounds: int = SAMPLE_ROUNDS) -> list[LoggedEvent]:
    """Return the events of all three peers, round by round. A round takes ten seconds."""
    log: list[LoggedEvent] = []

    def add(peer: str, elapsed_s: float, event: events.AnyEvent) -> None:
        log.append(LoggedEvent(peer=peer, at=BEGAN_AT + elapsed_s, event=event))

    for peer in SAMPLE_PEERS:
        add(peer, 0.0, _make_node_started(peer))
        add(peer, 1.0, events.TrainerReady(isolation="confined", detail=""))

    for round_number in range(1, rounds + 1):
        for index, peer in enumerate(SAMPLE_PEERS):
            began_s = 10.0 * round_number + index / 10
            for second, event in enumerate(_make_round_events(round_number, index, peer)):
                add(peer, began_s + second, event)

    add("12D3KooWcyn", 70.0, events.FrameRefused(peer="12D3KooWxyz", reason="nonsense"))
    return log


def make_privacy_spent_event() -> LoggedEvent:
    """Return an extra event in which the first peer reports that it has spent half of its privacy budget."""
    event = events.PrivacySpent(
        round=4,
        unit="sequence",
        epsilon=0.5,
        delta=1e-6,
        budget=1.0,
        noise_multiplier=1.0,
        max_grad_norm=1.0,
        steps=4,
        accountant="rdp",
    )
    return LoggedEvent(peer="12D3KooWada", at=BEGAN_AT + 60.0, event=event)


def write_logs(folder: Path, logged_events: list[LoggedEvent]) -> Path:
    """Append each event to the log in its peer's state folder under `folder`, and return `folder`."""
    for logged in logged_events:
        state_folder = folder / logged.peer
        state_folder.mkdir(parents=True, exist_ok=True)
        with (state_folder / "events.jsonl").open("ab") as file:
            file.write(events.encode_line(logged.at, logged.event))
    return folder


def _make_node_started(peer: str) -> events.NodeStarted:
    region, member = SAMPLE_PEERS[peer]
    return events.NodeStarted(
        peer=peer,
        run_id="ab" * 32,
        region=region,
        member=member,
        address=f"/ip4/127.0.0.1/tcp/1/p2p/{peer}",
        min_contributors=1,
        electors=3,
        witnesses=0,
        admission="member",
    )


def _make_round_events(round_number: int, peer_index: int, peer: str) -> list[events.AnyEvent]:
    loss = 4.0 - round_number / 2 + peer_index / 4
    return [
        events.TrainingProgress(round=round_number, step=9, loss=loss, tokens=90, tokens_per_s=100.0),
        events.UpdateReady(round=round_number, tokens=100 * (peer_index + 1), loss=loss, steps=10),
        events.AttemptStarted(round=round_number, attempt=1, leader=peer),
        events.Reduced(round=round_number, attempt=1, chunks=2, reduce_s=0.2),
        events.RoundCommitted(
            round=round_number,
            attempt=1,
            peers=tuple(SAMPLE_PEERS),
            contributors=tuple(SAMPLE_PEERS),
            voters=3,
            state_digest=f"{round_number:064x}",
            seconds=0.5,
        ),
        _make_bytes_out(round_number, peer),
    ]


def _make_bytes_out(round_number: int, sender: str) -> events.BytesOut:
    """Return the sender's traffic, whose figures are totals since it started."""
    senders_region, _ = SAMPLE_PEERS[sender]
    links = tuple(
        events.SentTo(peer=peer, region=region, bytes=1000 * round_number)
        for peer, (region, _) in SAMPLE_PEERS.items()
        if peer != sender
    )
    return events.BytesOut(
        round=round_number,
        by_kind={"update": 1500 * round_number, "result": 500 * round_number},
        peers=3,
        sent_to=links,
        inside_bytes=sum(link.bytes for link in links if link.region == senders_region),
        across_bytes=sum(link.bytes for link in links if link.region != senders_region),
    )
