"""The subject and the body of a mail, by Python's `email`. Other headers and attachments are not read."""

import email
import email.policy
import re
from collections import Counter
from collections.abc import Iterator
from email.message import Message
from typing import cast

from peers.data.documents.limits import MAX_BYTES, RefusedError
from peers.data.documents.markup import decoded, html_text
from peers.data.formats.remarks import Remark

_ATTACHED = Remark("attachments and encrypted parts of mail are left out", "save those with text as files")
_NEXT_MAIL = re.compile(rb"\n(?=From [^\n]{0,200}\n[!-9;-~]{1,80}:)")
_QUOTED_FROM = re.compile(rb"\n>(>*From )")
_MAX_HEADER = 2000
_MAX_PARTS, _MAX_LINES = 1000, 2**21


def mails(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """The mails of an mbox. Python's `mailbox` reads only from a path, and a mail of any size."""
    held = bytearray()
    for chunk in chunks:
        searched = max(0, len(held) - _MAX_HEADER)
        held += chunk
        while found := _NEXT_MAIL.search(held, searched):
            if mail := bytes(held[: found.end()]).strip():
                yield _QUOTED_FROM.sub(rb"\n\1", mail)
            del held[: found.end()]
            searched = 0
        if len(held) > MAX_BYTES:
            raise RefusedError(f"one of its mails has more than {MAX_BYTES:,} bytes: remove that mail's attachments")
    yield _QUOTED_FROM.sub(rb"\n\1", bytes(held))


def mail_text(data: bytes, encoding: str, counts: Counter[Remark]) -> str:
    if data.count(b"\n") > _MAX_LINES:
        raise RefusedError(f"a mail has more than {_MAX_LINES:,} lines")
    parts = iter(range(_MAX_PARTS))

    class Part(Message):
        def attach(self, payload: "Message | str") -> None:
            if next(parts, None) is None:
                raise RefusedError(f"a mail has more than {_MAX_PARTS:,} parts")
            super().attach(payload)

        def set_raw(self, name: str, value: str) -> None:
            super().set_raw(name, value[:_MAX_HEADER])  # parsing a header takes quadratic time

    message = email.message_from_bytes(data.removeprefix(b"\xef\xbb\xbf").lstrip(), Part)
    if data.strip() and not message.keys():
        raise ValueError("no headers")
    raw = next((value for name, value in message.raw_items() if name.lower() == "subject"), "")
    written = decoded(raw.encode("ascii", "surrogateescape"), "", message.get_content_charset(encoding), counts)
    subject = email.policy.default.header_fetch_parse("subject", written)
    body = _body(message, encoding, counts)
    return body and f"{subject}\n\n{body}".strip()


def _body(part: Message, encoding: str, counts: Counter[Remark]) -> str:
    kind, is_inline = part.get_content_type(), part.get_content_disposition() != "attachment"
    if is_inline and part.is_multipart():
        texts = filter(None, (_body(each, encoding, counts) for each in cast(list[Message], part.get_payload())))
        return next(texts, "") if kind == "multipart/alternative" else "\n\n".join(texts)
    if is_inline and kind in ("text/plain", "text/html"):
        text = decoded(cast(bytes, part.get_payload(decode=True)), part.get_content_charset(""), encoding, counts)
        return html_text(text) if kind == "text/html" else text.replace("\r\n", "\n").strip()
    counts[_ATTACHED] += 1
    return ""
