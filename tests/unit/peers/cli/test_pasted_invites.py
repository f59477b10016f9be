"""An invite works wherever an address does, also when a mail program has broken it into several words.

An *invite* is one long word that encodes a run's id and the addresses of its server.
"""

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
from tests.command_line import tapestry
from tests.unit.charter import samples
from tests.unit.peers.cli.invoking import USAGE_ERROR

RUN_ID = "ab" * 32
PEER = samples.PEERS[0].peer_id
ADDRESSES = (f"/ip4/127.0.0.1/tcp/1/p2p/{PEER}", f"/ip6/::1/tcp/1/p2p/{PEER}")
INVITE = encode(Invite(RUN_ID, ADDRESSES))
OTHER_ADDRESS = f"/ip4/127.0.0.1/tcp/2/p2p/{PEER}"
PASTED_FORMS = {
    "two lines": [INVITE[:62], INVITE[62:]],
    "last letter alone": [INVITE[:-1], INVITE[-1:]],
    "many lines": textwrap.wrap(INVITE, 10),
    "brackets, a soft line break and a full stop": [f"<{INVITE[:70]}=", f"{INVITE[70:]}>."],
    "hyphenated": [f"{INVITE[:70]}-", INVITE[70:]],
    "with the command": ["tapestry", "join", INVITE],
    "quoted with the prompt": [f"$ tapestry join {INVITE}"],
}


@pytest.mark.parametrize("form", PASTED_FORMS)
def test_split_invite_is_rejoined_and_other_arguments_are_kept(form: str) -> None:
    argv = rejoin_invites(["admit", PEER, *PASTED_FORMS[form], "Hallo", "?"])

    assert decode(argv.pop(2)) == decode(INVITE)
    assert argv == ["admit", PEER, "Hallo", "?"]


@pytest.mark.parametrize("form", PASTED_FORMS)
def test_split_invite_is_rejoined_after_an_equals_sign(form: str) -> None:
    words = PASTED_FORMS[form]

    option, next_option = rejoin_invites([f"--invite={words[0]}", *words[1:], "--json"])

    assert decode(option.removeprefix("--invite=")) == decode(INVITE)
    assert next_option == "--json"


@pytest.mark.parametrize("argv", [["sample", INVITE, "Hallo"], ["export", INVITE, "."], ["a", PEER, PEER, PEER], [""]])
def test_other_arguments_are_never_joined(argv: list[str]) -> None:
    assert rejoin_invites(argv) == argv


def test_join_accepts_a_split_invite_unless_a_letter_is_missing() -> None:
    # A complaint about the next option shows that the invite has passed.
    assert "--hours" in tapestry("join", INVITE[:62], INVITE[62:], "--hours", "never", code=USAGE_ERROR)
    assert "parts of an invite" in tapestry("join", INVITE[:62], INVITE[63:], code=USAGE_ERROR)


@pytest.mark.parametrize("command", ["watch", "dashboard", "doctor --join", "peer --join", "run recover --identity=k"])
def test_a_truncated_invite_is_reported_without_repeating_it(command: str) -> None:
    refusal = tapestry(*command.split(), INVITE[:-3], code=USAGE_ERROR)

    assert "the invite is cut" in refusal
    assert INVITE[:20] not in refusal


@pytest.mark.parametrize("text", [INVITE, f"/{INVITE}"], ids=["alone", "after a slash"])
def test_an_invite_in_place_of_a_listening_address_is_quoted_once(text: str) -> None:
    with pytest.raises(UsageError) as refusal:
        parse_listen_address(text)

    assert str(refusal.value).count(INVITE) == 1


def test_an_invite_gives_a_peer_its_addresses_and_its_run() -> None:
    options = PeerOptions(join=[OTHER_ADDRESS, INVITE])

    assert options.addresses == (OTHER_ADDRESS, *ADDRESSES)
    assert options.invited == decode(INVITE)
    assert PeerOptions(join=[OTHER_ADDRESS]).invited is None


def test_an_invite_gives_tapestry_watch_its_addresses_and_its_run() -> None:
    source = Source(INVITE, None, run_id=None, passport=None, identity=None)

    assert tuple(str(address) for address in source._joins) == ADDRESSES
    assert source._run_id == RUN_ID


def test_invites_to_two_runs_are_refused() -> None:
    other_runs_invite = encode(Invite("cd" * 32, ADDRESSES))

    with pytest.raises(UsageError, match=f"leads to run {RUN_ID}, not to run cd"):
        expand_invites([other_runs_invite, INVITE])


@pytest.mark.parametrize("bootstrap", [INVITE, [INVITE]], ids=["string", "list"])
def test_a_training_loop_joins_by_an_invite(
    bootstrap: str | list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Stop where the node would start, and look at its configuration.
    start_node = Mock(side_effect=InterruptedError)
    monkeypatch.setattr(library, "NodeProcess", start_node)

    with pytest.raises(InterruptedError):
        library.join(bootstrap=bootstrap, state=tmp_path)

    (config,) = start_node.call_args.args
    assert config.join == ADDRESSES
    assert config.run_id == RUN_ID
