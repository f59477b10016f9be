"""Makes mails and mailboxes, and reads them in the test's own process."""

import io
from collections import Counter
from dataclasses import dataclass, field

from peers.documents.extract import documents_of
from peers.documents.limits import RefusedError
from peers.documents.remarks import MailPlace, Remark
from swarm.sovereignty.files.formats import format_of

SEPARATOR = b"From - Mon Jan  1 09:00:00 2024\n"
BODY = "The pier is open."
TEXT = f"Ferry\n\n{BODY}"


def make_part(headers: str, body: str | bytes) -> bytes:
    """Return a part of a multipart. `headers` are lines without the last line break."""
    content = body if isinstance(body, bytes) else body.encode()
    return (f"{headers}\n\n" if headers else "\n").encode() + content


def make_multipart(subtype: str, *parts: bytes, parameters: str = "") -> bytes:
    delimiter = f"--{subtype}".encode()
    body = b"".join(delimiter + b"\n" + part + b"\n" for part in parts) + delimiter + b"--\n"
    return make_part(f"Content-Type: multipart/{subtype}; boundary={subtype}{parameters}", body)


def make_mail_of(part: bytes) -> bytes:
    """Return a mail with the subject "Ferry" whose content is this part."""
    return b"From: ann@example.org\nSubject: Ferry\n" + part + b"\n"


def make_mail(headers: str = "", body: str | bytes = BODY) -> bytes:
    return make_mail_of(make_part(headers, body))


def make_mailbox(*mails: bytes, separator: bytes = SEPARATOR) -> bytes:
    """Return a mailbox in which nothing is escaped."""
    return b"".join(separator + mail + b"\n" for mail in mails)


@dataclass
class Result:
    texts: list[str] = field(default_factory=list)
    counts: dict[Remark, int] = field(default_factory=dict)
    refusals: list[tuple[MailPlace | None, str]] = field(default_factory=list)


def read(content: bytes, name: str = "a.eml") -> Result:
    file_format = format_of(name)
    assert file_format is not None
    result = Result()
    counts = Counter[Remark]()
    for document in documents_of(io.BytesIO(content), file_format, "", name):
        try:
            if text := document.parse(counts):
                result.texts.append(text)
        except RefusedError as error:
            result.refusals.append((document.mail, str(error)))
    result.counts = dict(+counts)
    return result
