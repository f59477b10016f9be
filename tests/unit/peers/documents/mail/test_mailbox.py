"""A mailbox is split into its mails, and one that cannot be read costs only itself."""

import random
import tracemalloc
from collections import Counter

import pytest

from peers.documents.mail import MailReader, body, mails, mbox, reader, transfer
from peers.documents.mail.discarded import DELETED
from peers.documents.mail.inline_files import ATTACHED
from peers.documents.remarks import MailPlace
from tests.unit.peers.documents.mail.samples import (
    BODY,
    SEPARATOR,
    TEXT,
    Result,
    make_mail,
    make_mail_of,
    make_mailbox,
    make_multipart,
    make_part,
    read,
)


def cut(content: bytes, size_bytes: int) -> list[bytes]:
    return [content[start : start + size_bytes] for start in range(0, len(content), size_bytes)]


@pytest.mark.parametrize("line_end", [b"\n", b"\r\n", b"\r"])
@pytest.mark.parametrize(
    "separator",
    [
        SEPARATOR,
        b"From 1234@xxx Mon Jan 01 09:00:00 +0000 2024\n",
        b"From ann at example.org  Mon Jan  1 09:00:00 2024\n",
        b"From - Mon, 01 Jan 2024 09:00:00 GMT\n",
        b"From ann Mo Mai  6 09:00:00 2024\n",
        b"From ann@example.org\n",
        b"From \n",
    ],
)
def test_a_mailbox_has_a_document_for_each_mail(separator: bytes, line_end: bytes) -> None:
    mailbox = make_mailbox(make_mail(), make_mail(), make_mail(), separator=separator)

    assert read(mailbox.replace(b"\n", line_end), "a.mbox") == Result([TEXT] * 3)
    assert read(mailbox.replace(b"\n\nFrom", b"\nFrom"), "a.mbox") == Result([TEXT] * 3)


@pytest.mark.parametrize(
    "text",
    [
        "From Monday on\nNote: the pier is closed",
        "From the minutes\nDate: 1 May 2024\nSubject: The pier",
        "From 09:00 to 12:00 in 2024\nPlace: the pier",
        "From ann@example.org I have heard\nnothing.",
    ],
)
def test_text_that_begins_with_from_does_not_begin_a_mail(text: str) -> None:
    mailbox = make_mailbox(make_mail(body=f"Hello\n\n{text}"), make_mail())

    assert read(mailbox, "a.mbox") == Result([f"Ferry\n\nHello\n\n{text}", TEXT])


def test_escapes_are_removed_only_in_a_mailbox() -> None:
    mail = make_mail(body=">From here\n>>From there")

    assert read(make_mailbox(mail), "a.mbox").texts == ["Ferry\n\nFrom here\n>From there"]
    assert read(mail).texts == ["Ferry\n\n>From here\n>>From there"]


def test_content_length_keeps_an_attached_mailbox_in_its_mail() -> None:
    attachment = make_part("Content-Disposition: attachment", make_mailbox(make_mail(body="secret")))
    mail = make_mail_of(make_multipart("mixed", make_part("", BODY), attachment))
    _, _, content = mail.partition(b"\n\n")
    with_right_length = b"Content-Length: %d\n" % len(content) + mail
    with_wrong_length = make_mail("Content-Length: 70")

    mailbox = make_mailbox(with_wrong_length, with_right_length, make_mail())

    assert read(mailbox, "a.mbox") == Result([TEXT] * 3, {ATTACHED: 1})


@pytest.mark.parametrize("chunk_bytes", [1, 7, 1000])
def test_chunks_may_be_cut_anywhere(chunk_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mbox, "_LOOKAHEAD_BYTES", 100)
    contents = [make_mailbox(make_mail(body="a" * length)) for length in range(250)]

    stored = list(mails(iter(cut(b"".join(contents), chunk_bytes))))

    assert [mail.data for mail in stored] == contents


def make_nested_mail(depth: int) -> bytes:
    levels = (f"Content-Type: multipart/mixed; boundary={level}\n\n--{level}\n" for level in range(depth))
    return "".join(levels).encode() + b"\nsecret\n"


BAD_MAILS = {
    "more than 1,000 parts": make_mail_of(make_multipart("mixed", *[make_part("", "secret")] * 1001)),
    "more than 50 deep": make_nested_mail(5000),
    "10,000 lines": make_mail("To: secret\n" * 10_000 + "To: secret"),
    "1,048,576 bytes": make_mail("To: " + "secret" * 200_000),
    "parts cannot be found": make_mail("Content-Type: multipart/mixed; boundary=b", "--c\n\nsecret"),
    "no headers": b"secret\n",
    "more than 2,000,000 bytes": make_mail(body="secret\n" * 700_000),
}


@pytest.mark.parametrize("cause", BAD_MAILS)
def test_a_bad_mail_is_named_and_the_others_are_read(cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mbox, "MAX_BYTES", 2_000_000)
    monkeypatch.setattr(reader, "MAX_BYTES", 2_000_000)
    bad_mail = make_mailbox(BAD_MAILS[cause])
    good_mail = make_mailbox(make_mail())

    result = read(good_mail + bad_mail + good_mail + bad_mail, "a.mbox")

    assert result.texts == [TEXT, TEXT]
    places = [MailPlace(2, len(good_mail)), MailPlace(4, len(good_mail + bad_mail + good_mail))]
    assert [place for place, _ in result.refusals] == places
    for _, message in [*result.refusals, read(BAD_MAILS[cause]).refusals[0]]:
        assert cause in message
        assert "secret" not in message


def test_a_deleted_mail_may_be_too_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mbox, "MAX_BYTES", 1000)
    mailbox = make_mailbox(make_mail("X-Status: D", "secret\n" * 1000), make_mail())

    assert read(mailbox, "a.mbox") == Result([TEXT], {DELETED: 1})


def test_attached_mail_may_be_nested_to_any_depth() -> None:
    assert read(b"Content-Type: message/rfc822\n\n" * 5000) == Result([], {ATTACHED: 1})


@pytest.mark.parametrize("headers", ["Content-Disposition: attachment", "Content-Type: text/plain"])
def test_a_large_mail_takes_less_than_twice_its_size(headers: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(body, "BLOCK_BYTES", 2**15)
    monkeypatch.setattr(transfer, "BLOCK_BYTES", 2**15)
    monkeypatch.setattr(reader, "_DOCUMENT_CHARACTERS", 2**13)
    lines = "The pier is open again, and the ferry leaves at nine. 🚢\n" * 50_000
    mailbox = make_mailbox(make_mail_of(make_multipart("mixed", make_part(headers, lines))))
    chunks = cut(mailbox, 2**15)

    tracemalloc.start()
    try:
        mail_reader = MailReader(next(mails(iter(chunks))), "a.mbox", "")
        mail_reader.read(Counter())
        while mail_reader.has_more:
            mail_reader.read(Counter())
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 2 * len(mailbox)


def test_a_damaged_mail_never_costs_its_neighbours() -> None:
    rng = random.Random(1)
    flowed = make_part("Content-Type: text/plain; format=flowed; charset*0=utf-8", "a \nb\nbegin 644 a\n#86)C\n`\nend")
    encoded = make_part("Content-Transfer-Encoding: base64", "RsOkaHJl")
    subject = b"Subject: =?iso-2022-jp?B?GyRCLSE5QRsoQg==?=\n"
    intact = subject + make_mail_of(make_multipart("mixed", make_multipart("alternative", flowed), encoded))
    insertions = [b"", b"\n", b"\r", b'"', b"=", b"*", b";", b" ", b"\0", b"\xff", b"--mixed\n"]

    for _ in range(500):
        damaged = bytearray(intact)
        for _ in range(3):
            position = rng.randrange(len(damaged))
            damaged[position : position + rng.randrange(9)] = rng.choice(insertions)

        result = read(make_mailbox(make_mail(), bytes(damaged) + b"\n", make_mail()), "a.mbox")

        assert result.texts[0] == result.texts[-1] == TEXT
        assert all(place is not None and place.number > 1 for place, _ in result.refusals)
