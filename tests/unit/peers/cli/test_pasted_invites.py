"""An invite works wherever an address does, also when a mail program has broken it into words."""

import textwrap
from pathlib import Path
from unittest.mock import Mock

import pytest

from peers.cli.output import rejoin_invites
from peers.running.options import PeerOptions
from peers.tools.watch.source import Source
from swarm.diloco import library
from swarm.errors import UsageError
from swarm.net.addresses import parse_listen_address
from swarm.net.invite import Invite, decode, encode, expand_invites
from tests.processes.commands import run_in_process
from tests.unit.charter import samples

RUN = "ab" * 32
PEER = samples.PEERS[0].peer_id
ADDRESSES = (f"/ip4/127.0.0.1/tcp/1/p2p/{PEER}", f"/ip6/::1/tcp/1/p2p/{PEER}")
INVITE = encode(Invite(RUN, ADDRESSES))
OTHER = f"/ip4/127.0.0.1/tcp/2/p2p/{PEER}"


@pytest.mark.parametrize(
    "pieces",
    [
        [INVITE[:62], INVITE[62:]],
        [INVITE[:-1], INVITE[-1:]],
        textwrap.wrap(INVITE, 10),
        [f"<{INVITE[:70]}=", f"{INVITE[70:]}>."],
        [f"{INVITE[:70]}-", INVITE[70:]],
        ["tapestry", "join", INVITE],
        [f"$ tapestry join {INVITE}"],
    ],
)
def test_split_invite_is_rejoined_and_other_arguments_are_kept(pieces: list[str]) -> None:
    command, peer, whole, prompt, mark = rejoin_invites(["admit", PEER, *pieces, "Hallo", "?"])
    assert (command, peer, prompt, mark) == ("admit", PEER, "Hallo", "?")
    assert decode(whole) == decode(INVITE)
    option, flag = rejoin_invites([f"--invite={pieces[0]}", *pieces[1:], "--json"])
    assert decode(option.removeprefix("--invite=")) == decode(INVITE)
    assert flag == "--json"


def test_other_arguments_are_never_joined() -> None:
    for words in (["sample", INVITE, "Hallo"], ["export", INVITE, "."], ["a", PEER, PEER, PEER], [""]):
        assert rejoin_invites(words) == words


def test_commands_accept_a_split_invite_and_report_a_damaged_one_once() -> None:
    assert "--hours" in run_in_process("join", INVITE[:62], INVITE[62:], "--hours", "never").stderr
    assert "parts of an invite" in run_in_process("join", INVITE[:62], INVITE[63:]).stderr
    for words in (
        ["watch"],
        ["dashboard"],
        ["doctor", "--join"],
        ["peer", "--join"],
        ["run", "recover", "--identity=k"],
    ):
        refused = run_in_process(*words, INVITE[:-3])
        assert refused.returncode == 2
        assert "the invite is cut" in refused.stderr
        assert INVITE[:20] not in refused.stderr
    for wrong in (INVITE, f"/{INVITE}"):
        with pytest.raises(UsageError) as raised:
            parse_listen_address(wrong)
        assert str(raised.value).count(INVITE) == 1


def test_an_invite_gives_its_addresses_and_pins_its_run() -> None:
    options = PeerOptions(join=[OTHER, INVITE])
    assert options.addresses == (OTHER, *ADDRESSES)
    assert options.invited == decode(INVITE)
    assert PeerOptions(join=[OTHER]).invited is None
    source = Source(INVITE, None, run_id=None, passport=None, identity=None)
    assert (tuple(map(str, source._joins)), source._run_id) == (ADDRESSES, RUN)
    with pytest.raises(UsageError, match=f"leads to run {RUN}, not to run cd"):
        expand_invites([encode(Invite("cd" * 32, ADDRESSES)), INVITE])


@pytest.mark.parametrize("bootstrap", [INVITE, [INVITE]])
def test_a_training_loop_joins_by_an_invite(
    bootstrap: str | list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(library, "NodeProcess", start := Mock(side_effect=InterruptedError))
    with pytest.raises(InterruptedError):
        library.join(bootstrap=bootstrap, state=tmp_path)
    (config,) = start.call_args.args
    assert (config.join, config.run_id) == (ADDRESSES, RUN)
