"""Sending metrics (figures) to services such as W&B and Trackio.

Each request needs a permit and a ledger entry, and the training loss is sent only if the data is open.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path

import blake3
import msgspec
import pytest

from benchmarks.memory_network import VirtualTimeLoop
from peers.running.sinks import parse_sink
from swarm import events
from swarm.errors import PolicyError, UsageError
from swarm.net.web import (
    MAX_ANSWER_BYTES,
    Address,
    AuditedWeb,
    HttpWeb,
    Post,
    WebLostError,
    WebRefusedError,
    parse_address,
)
from swarm.node.lifecycle.config import Service
from swarm.node.sinks.process import client_of
from swarm.node.sinks.reporter import MAX_WAITING, Author, Reporter
from swarm.node.sinks.trackio import Trackio
from swarm.node.sinks.wandb import Wandb
from swarm.sovereignty.gate import ActivePolicy, Gate
from swarm.sovereignty.labels import Label
from swarm.sovereignty.lattice import Restrictions
from swarm.sovereignty.ledger import Ledger
from swarm.sovereignty.permit import Decision, Denied, Kind, Permit, read_decision
from swarm.sovereignty.privacy import Budget
from swarm.sovereignty.uses import Privacy
from swarm.telemetry.figures import Figures, FiguresCollector
from tests.lab.ecosystem.stand_in import ENTITY, Received, StandIn, right_answer

HERE = parse_address("https://metrics.example")
AUTHOR = Author("ab" * 32, "spring", "12D3KooWpeer", "eu")
KEY = "a-key-nobody-may-see"


class MemoryWeb:
    """A service in memory: `answer` is called with each request, and may raise what `post` may."""

    def __init__(self, address: Address, answer: Callable[[Post], bytes]) -> None:
        self._address = address
        self._answer = answer

    @property
    def address(self) -> Address:
        return self._address

    async def post(self, post: Post) -> bytes:
        return self._answer(post)


def gate_for(*addresses: str, label: Label = Label.OPEN, privacy: tuple[Privacy, ...] = ()) -> Gate:
    bound = Restrictions(label=label, privacy=frozenset(privacy))
    policy = ActivePolicy("ff" * 32, bound, frozenset(addresses))
    return Gate(region="eu", label=label, min_contributors=1, policy=policy)


def into(ledger: Ledger) -> Callable[[str, bytes], Awaitable[None]]:
    """Return a callback that records requests in this ledger."""

    async def record(address: str, content: bytes) -> None:
        ledger.record(address, Kind.FIGURES, content, "permit")

    return record


def round_of(number: int, loss: float | None = 2.5) -> Figures:
    return Figures(round=number, at=1_000.0 + number, seconds=0.5, peers=3, counted=2, loss=loss, tokens=640)


@pytest.fixture
def stand_in() -> Iterator[StandIn]:
    with StandIn() as server:
        yield server


class Kept:
    """A ledger in a file, and its entries for metrics."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "ledger.jsonl"
        self.ledger = Ledger(self.path, lambda: 0.0)

    def entries(self) -> list[dict]:
        lines = [json.loads(line) for line in self.path.read_text().splitlines()]
        return [line for line in lines if line["kind"] == Kind.FIGURES]


@pytest.fixture
def kept(tmp_path: Path) -> Iterator[Kept]:
    made = Kept(tmp_path)
    with made.ledger:
        yield made


# --- the gate ---------------------------------------------------------------------------------------------------------


def test_figures_go_to_no_address_that_the_policy_does_not_name() -> None:
    decided: list[Decision] = []
    policy = ActivePolicy("ff" * 32, Restrictions(label=Label.OPEN), frozenset({"https://other.example"}))
    gate = Gate(region="eu", label=Label.OPEN, min_contributors=1, policy=policy, on_decision=decided.append)
    denied = gate.check_figures(address=HERE.origin)
    assert isinstance(denied, Denied)
    assert denied.code == "service_not_named"
    assert HERE.origin in denied.reason
    allowed = gate.check_figures(address="https://other.example")
    assert isinstance(allowed, Permit)
    assert allowed.covers(Kind.FIGURES, "https://other.example")
    assert not allowed.covers(Kind.FIGURES, HERE.origin)
    assert not any(allowed.covers(kind, "https://other.example") for kind in Kind if kind is not Kind.FIGURES)
    assert not gate.protocol_permit.covers(Kind.FIGURES, "https://other.example")
    assert [(each.verdict, each.subject) for each in decided] == [("denied", "figures"), ("permit", "figures")]
    assert all(read_decision(each.line) is not None for each in decided)


@pytest.mark.parametrize("label", list(Label))
@pytest.mark.parametrize("privacy", [(), (Privacy.DP,), (Privacy.SECAGG,)])
def test_loss_is_exported_only_for_open_data_without_privacy_protection(
    label: Label, privacy: tuple[Privacy, ...]
) -> None:
    tells = gate_for(HERE.origin, label=label, privacy=privacy).may_export_loss
    assert tells == (label is Label.OPEN and not privacy)


def test_loss_is_not_exported_under_a_privacy_budget() -> None:
    budget = Budget(unit="sequence", epsilon=1.0, delta=1e-6, noise_multiplier=1.0, max_grad_norm=1.0)
    assert not Gate(region="eu", label=Label.OPEN, min_contributors=1, budget=budget).may_export_loss


# --- what is reported -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("with_loss", [False, True])
def test_round_is_reported_once_it_is_committed(with_loss: bool) -> None:
    tally = FiguresCollector()
    sent = events.BytesOut(round=6, by_kind={"update": 70, "vote": 30}, peers=3, inside_bytes=90, across_bytes=10)
    story = [
        events.TrainingProgress(round=7, step=1, loss=9.0, tokens=64, tokens_per_s=128.0),
        events.UpdateReady(round=7, tokens=640, loss=2.5, steps=10),
        sent,
    ]
    assert [tally.see(5.0, event, with_loss=with_loss) for event in story] == [None] * 3
    committed = events.RoundCommitted(
        round=7, attempt=1, peers=("a", "b", "c"), contributors=("a", "b"), voters=3, state_digest="d", seconds=0.5
    )
    told = tally.see(6.0, committed, with_loss=with_loss)
    assert told is not None
    expected = {"round": 7, "at": 6.0, "seconds": 0.5, "peers": 3, "counted": 2, "tokens": 640, "tokens_per_s": 128.0}
    expected |= {"sent_bytes": 100, "inside_bytes": 90, "across_bytes": 10} | ({"loss": 2.5} if with_loss else {})
    assert msgspec.to_builtins(told) == expected
    later = tally.see(7.0, msgspec.structs.replace(committed, round=8), with_loss=True)
    assert later is not None and later.loss is None and later.tokens == 0, "nothing is told of another round's update"


# --- the ledger -------------------------------------------------------------------------------------------------------


def test_requests_that_arrive_match_the_ledger(stand_in: StandIn, kept: Kept) -> None:
    address = parse_address(stand_in.address)
    web = AuditedWeb(HttpWeb(address), into(kept.ledger))

    async def send_figures() -> None:
        for client in (Wandb("loom", AUTHOR, KEY), Trackio("loom", AUTHOR, KEY)):
            await client.send_figures(web, [round_of(1), round_of(2)])
            await client.send_figures(web, [round_of(3)])
            await client.end(web)

    asyncio.run(send_figures())
    assert len(stand_in.received) == 6
    expected = [(blake3.blake3(each.on_record).hexdigest(), len(each.on_record)) for each in stand_in.received]
    assert [(entry["digest"], entry["bytes"]) for entry in kept.entries()] == expected
    assert {entry["peer"] for entry in kept.entries()} == {address.origin}
    assert [line["_step"] for line in stand_in.history()] == [0, 1, 2]
    assert [line["round"] for line in stand_in.history()] == [entry["step"] for entry in stand_in.logs()] == [1, 2, 3]
    assert stand_in.at("/file_stream")[0].path.startswith(f"/files/{ENTITY}/loom/")
    assert stand_in.at("/file_stream")[-1].json["complete"]
    assert stand_in.at("/api/bulk_log")[0].headers["x-trackio-write-token"] == KEY
    sent = set().union(*(line.keys() for line in stand_in.history()))
    assert sent == {"_step", "_timestamp", "round", "at", "seconds", "peers", "counted", "loss", "tokens"}


# --- the services -----------------------------------------------------------------------------------------------------


def test_restarted_peer_resumes_its_wandb_run(stand_in: StandIn) -> None:
    stand_in.lines_before = 40
    address = parse_address(stand_in.address)
    web = AuditedWeb(HttpWeb(address), into(Ledger(None, lambda: 0.0)))
    for _ in range(2):
        asyncio.run(Wandb("loom", AUTHOR, KEY).send_figures(web, [round_of(41)]))
    assert len({each.json["variables"]["name"] for each in stand_in.at("/graphql")}) == 1
    assert stand_in.at("/file_stream")[0].json["files"]["wandb-history.jsonl"]["offset"] == 40
    assert stand_in.history()[0]["_step"] == 40


@pytest.mark.parametrize(
    ("status", "answer", "error", "words"),
    [
        (503, b"", WebLostError, "503"),
        (408, b"", WebLostError, "408"),
        (409, b"", WebLostError, "409"),
        (425, b"", WebLostError, "425"),
        (429, b"", WebLostError, "429"),
        (401, b"", WebRefusedError, "401"),
        (302, b"", WebRefusedError, "302"),
        (200, b"<html>", WebRefusedError, "as Weights & Biases does"),
        (200, b'{"errors": [{"message": "no such entity"}]}', WebRefusedError, "no such entity"),
        (200, b" " * (MAX_ANSWER_BYTES + 1), WebRefusedError, "more than"),
    ],
)
def test_error_response_of_a_service_raises_and_is_not_followed(
    stand_in: StandIn, status: int, answer: bytes, error: type[Exception], words: str
) -> None:
    stand_in.status, stand_in.answer = status, answer
    with pytest.raises(error, match=words):
        asyncio.run(Wandb("loom", AUTHOR, KEY).send_figures(HttpWeb(parse_address(stand_in.address)), [round_of(1)]))
    assert not stand_in.at("/elsewhere"), "no redirect is followed"


def test_unreachable_service_is_a_retryable_error() -> None:
    with pytest.raises(WebLostError):
        asyncio.run(HttpWeb(parse_address("http://127.0.0.1:9")).post(Post("/x", b"{}")))


def test_no_header_can_be_smuggled_in(stand_in: StandIn) -> None:
    web = HttpWeb(parse_address(stand_in.address))
    for post in (Post("/x", b"", {"Key": "a\r\nEvil: b"}), Post("/x HTTP/1.1\r\nEvil: b", b"")):
        with pytest.raises(WebRefusedError):
            asyncio.run(web.post(post))
    assert not stand_in.received


def test_heartbeats_keep_a_wandb_run_alive_during_a_long_round(stand_in: StandIn, kept: Kept) -> None:
    """W&B gets a heartbeat every half minute, which is recorded in the ledger. Trackio needs none."""
    address = parse_address(stand_in.address)
    posted: list[Post] = []

    def answer(post: Post) -> bytes:
        posted.append(post)
        received = Received("POST", post.path, {}, post.body)
        return json.dumps(right_answer(received, 0)).encode()

    async def story() -> None:
        for client in (Wandb("loom", AUTHOR, KEY), Trackio("loom", AUTHOR, KEY)):
            web = AuditedWeb(MemoryWeb(address, answer), into(kept.ledger))
            task = asyncio.create_task(Reporter("it", client, web, lambda _: None).run())
            await asyncio.sleep(100)
            assert not posted, "there is no run yet"
            task.cancel()
            reporter = Reporter("it", client, web, lambda _: None)
            task = asyncio.create_task(reporter.run())
            reporter.send_figures(round_of(1))
            await asyncio.sleep(100)
            task.cancel()
            sent = [post.body for post in posted]
            posted.clear()
            assert sent[-3:] == [b"{}"] * 3 if isinstance(client, Wandb) else len(sent) == 1

    in_virtual_time(story)
    assert len(kept.entries()) == 2 + 3 + 1


def test_a_space_gets_a_hugging_face_token_and_other_servers_do_not(monkeypatch: pytest.MonkeyPatch) -> None:
    posted: list[Post] = []
    web = MemoryWeb(HERE, lambda post: posted.append(post) or b'{"data": null}')
    monkeypatch.setenv("HF_TOKEN", "hf_x")
    monkeypatch.setenv("TRACKIO_WRITE_TOKEN", KEY)
    for address in ("https://some-team-loom.hf.space/", "https://metrics.example/"):
        monkeypatch.setenv("TRACKIO_SERVER_URL", address)
        client = client_of(Service(kind="trackio", project="loom", address=address), AUTHOR)
        asyncio.run(client.send_figures(web, [round_of(1)]))
    space, own = posted
    assert json.loads(space.body)["kwargs"]["hf_token"] == "hf_x"
    assert space.headers == {"Authorization": "Bearer hf_x"}
    assert json.loads(own.body)["kwargs"]["hf_token"] is None
    assert own.headers == {"x-trackio-write-token": KEY}

    monkeypatch.delenv("HF_TOKEN")
    monkeypatch.setenv("TRACKIO_SERVER_URL", "https://some-team-loom.hf.space/")
    without = client_of(Service(kind="trackio", project="loom", address="https://some-team-loom.hf.space/"), AUTHOR)
    with pytest.raises(WebRefusedError, match="HF_TOKEN"):
        asyncio.run(without.send_figures(web, [round_of(1)]))


class Flaky:
    """A client that loses, refuses or takes what it is given, as told."""

    def __init__(self) -> None:
        self.taken: list[int] = []
        self.error: Exception | None = None
        self.asked = 0
        self.ended = False

    async def send_figures(self, web: object, lines: list[Figures]) -> None:
        self.asked += 1
        if self.error is not None:
            raise self.error
        self.taken += [each.round for each in lines]

    async def end(self, web: object) -> None:
        self.ended = True


def reporting(client: Flaky, said: list[str]) -> Reporter:
    return Reporter("it", client, MemoryWeb(HERE, lambda post: b"{}"), said.append)


def in_virtual_time(story) -> None:
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(story())


def test_unavailable_service_gets_the_queued_metrics_when_it_returns() -> None:
    client = Flaky()
    reported = list[str]()

    async def story() -> None:
        reporter = reporting(client, reported)
        task = asyncio.create_task(reporter.run())
        client.error = WebLostError("nobody there")
        for number in range(MAX_WAITING + 5):
            reporter.send_figures(round_of(number))
        await asyncio.sleep(3600)
        assert 5 < client.asked < 20, "at growing intervals"
        client.error = None
        await asyncio.sleep(1200)
        task.cancel()
        await reporter.end()

    in_virtual_time(story)
    assert client.taken == list(range(5, MAX_WAITING + 5)), "the oldest made room"
    assert reported == ["figures for it wait: nobody there", "it answers again"]
    assert client.ended


def test_a_service_that_refuses_is_asked_once() -> None:
    client = Flaky()
    reported = list[str]()

    async def story() -> None:
        reporter = reporting(client, reported)
        task = asyncio.create_task(reporter.run())
        client.error = WebRefusedError("no such key")
        for number in range(3):
            reporter.send_figures(round_of(number))
            await asyncio.sleep(1)
        assert not task.done(), "a refusal ends nothing but itself"
        task.cancel()
        await reporter.end()

    in_virtual_time(story)
    assert client.asked == 1
    assert reported == ["no more figures for it: no such key"]
    assert not client.ended


# --- what a person types ----------------------------------------------------------------------------------------------


def test_a_sink_is_a_service_a_project_and_an_address_in_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_API_KEY", KEY)
    monkeypatch.delenv("WANDB_BASE_URL", raising=False)
    service = parse_sink("wandb:loom", ["https://api.wandb.ai"])
    assert (service.kind, service.project, service.address) == ("wandb", "loom", "https://api.wandb.ai")
    monkeypatch.setenv("TRACKIO_SERVER_URL", f"https://metrics.example/t/?write_token={KEY}")
    service = parse_sink("trackio:loom", [HERE.origin])
    assert service.address == "https://metrics.example/t/"
    assert KEY not in msgspec.json.encode(service).decode()


@pytest.mark.parametrize("text", ["wandb", "wandb:", "other:x", "wandb:a\nb", ":x", "wandb:" + "x" * 200])
def test_malformed_sink_is_refused(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_API_KEY", KEY)
    with pytest.raises(UsageError):
        parse_sink(text, ["https://api.wandb.ai"])


def test_a_sink_without_address_key_or_permission_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("WANDB_API_KEY", "WANDB_BASE_URL", "TRACKIO_SERVER_URL"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(UsageError, match="TRACKIO_SERVER_URL"):
        parse_sink("trackio:loom", [])
    with pytest.raises(UsageError, match="WANDB_API_KEY"):
        parse_sink("wandb:loom", ["https://api.wandb.ai"])
    monkeypatch.setenv("WANDB_API_KEY", KEY)
    with pytest.raises(PolicyError, match="figures_to") as refusal:
        parse_sink("wandb:loom", [])
    assert refusal.value.code == "service_not_named"


@pytest.mark.parametrize(
    "text",
    [
        "metrics.example",
        "http://metrics.example",
        "ftp://x",
        "https://",
        "https://me:pw@x",
        "https://x/?key=1",
        "https://[x",
    ],
)
def test_an_address_is_encrypted_unless_it_is_this_machine(text: str) -> None:
    with pytest.raises(UsageError):
        parse_address(text)
    assert parse_address("http://[::1]:8080/at/").origin == "http://[::1]:8080"
    assert parse_address("https://x:8443/at/").prefix == "/at"
