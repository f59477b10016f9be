"""Documents as editors, mail programs and systems save them: each is read the same, or refused with the cause."""

import codecs
from collections.abc import Callable
from pathlib import Path

import pytest

from swarm.charter import epochs, files, passport, restart
from swarm.charter.documents import read_document
from swarm.charter.epochs import Rules
from swarm.charter.signing import SignedCharter
from swarm.errors import CharterError
from tests.governing import make_amendment, make_revocation
from tests.unit.charter import samples
from tests.unit.charter.restarts import signed_restart

CHARTER = samples.charter()
RULES = Rules.genesis(CHARTER)
MEMBERS = (samples.ADA, samples.BO, samples.CY)
PASSPORT = passport.issue(samples.ADA, CHARTER, samples.PEERS[0].peer_id, "DE", samples.EXPIRES_S, samples.CREATED_S)
MAX_BYTES = 10**6

# Each kind of signed document, with its encoding and the function that decodes it.
DOCUMENTS: dict[str, tuple[bytes, Callable[[bytes], object]]] = {
    "charter": (files.encode_toml(SignedCharter(charter=CHARTER)).encode(), files.decode_bytes),
    "passport": (passport.encode(PASSPORT), passport.decode),
    "amendment": (make_amendment(RULES, MEMBERS, weights={"cap_percent": 90}), epochs.decode),
    "revocation": (make_revocation(RULES.run_id, samples.ADA.peer_id, MEMBERS), epochs.decode),
    "restart": (restart.encode(signed_restart()), restart.decode),
}
WAYS_TO_SAVE: dict[str, Callable[[str], bytes]] = {
    "with a byte order mark": lambda text: codecs.BOM_UTF8 + text.encode(),
    "by Notepad as Unicode": lambda text: text.encode("utf-16"),
    "big-endian": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "by Windows": lambda text: text.replace("\n", "\r\n").encode(),
    "without a last line end": lambda text: text.rstrip("\n").encode(),
    "with empty lines after it": lambda text: text.encode() + b"\r\n\n",
}


@pytest.mark.parametrize("kind", DOCUMENTS)
@pytest.mark.parametrize("save", WAYS_TO_SAVE.values(), ids=WAYS_TO_SAVE)
def test_a_document_reads_the_same_however_it_was_saved(kind: str, save: Callable, tmp_path: Path) -> None:
    original, decode = DOCUMENTS[kind]
    path = tmp_path / kind

    path.write_bytes(save(original.decode()))

    assert decode(read_document(path, MAX_BYTES, CharterError)) == decode(original)


def test_text_in_a_code_page_is_refused_with_line_and_remedy(tmp_path: Path) -> None:
    path = tmp_path / "charter.toml"
    text = "version = 1\n[run]\nname = 'Universität für Bodenkultur, Gremium für Übersetzungen'\n"
    path.write_bytes(text.encode("cp1252"))

    with pytest.raises(CharterError, match=r"charter\.toml, line 3: not UTF-8 text.*: save it as UTF-8"):
        read_document(path, MAX_BYTES, CharterError)


def test_damaged_utf16_text_is_reported_with_its_line(tmp_path: Path) -> None:
    path = tmp_path / "a.passport"
    half_a_character = b"\x00"
    path.write_bytes("ab\n".encode("utf-16") + half_a_character)

    with pytest.raises(CharterError, match="line 2: damaged UTF-16"):
        read_document(path, MAX_BYTES, CharterError)
