"""Takes base64 out of text: converters embed pictures that way, and one picture would be 100,000 tokens."""

import re
import string
from collections.abc import Iterator

from peers.documents.remarks import Remark, Remarks

_EMBEDDED = Remark("pictures and other data in base64 are left out")
_ALPHABET = string.ascii_letters + string.digits + "+/_-"
_IS_OF_ALPHABET = bytes(chr(code) in _ALPHABET for code in range(256))
_MIN_LINE, _MIN_BARE = 40, 256
_MAX_HELD = 2**21
_SIGN, _BREAK = "[A-Za-z0-9+/_-]", r"(?:\s[\s>]{0,16}+|\\n)"
_RUN = re.compile(
    rf"""(?: (?P<uri> data:[\w/+.;=-]{{0,100}};base64,\ ? (?:{_SIGN}{{0,{_MIN_LINE}}}+{_BREAK})? ) | (?<!{_SIGN}) )
    {_SIGN}{{{_MIN_LINE},}}+ (?:%(?:2[BF]|3D|0A){_SIGN}*+)*+
    (?: (?:{_BREAK}{_SIGN}{{{_MIN_LINE},}}+)++  # a shorter last line must not be the next word of the text
        (?:{_BREAK}(?:{_SIGN}{{4}})*+(?:{_SIGN}{{2,3}}(?==)|(?<={_SIGN})(?=[\r\n)\]"'<]|\Z)))? )?
    ={{0,2}}""",
    re.VERBOSE,
)


def without_base64(texts: Iterator[str], name: str, remarks: Remarks) -> Iterator[str]:
    """The texts of one file, without `data:` addresses and other long runs of base64."""
    count = 0

    def replaced(run: re.Match[str]) -> str:
        nonlocal count
        if not run["uri"]:
            # Numbers, digests, genes, paths and rules lack this mixture.
            kinds = string.ascii_uppercase, string.ascii_lowercase, string.digits
            upper, lower, digits = (sum(map(run[0][:4096].count, kind)) for kind in kinds)
            if len(run[0]) < _MIN_BARE or not (0 < digits < upper and upper / 50 < lower < 2 * upper):
                return run[0]
        count += 1
        remarks.count(name, _EMBEDDED, count)
        return ""

    for text in texts:
        may_have = b"\1" * _MIN_LINE in text.encode("ascii", "replace").translate(_IS_OF_ALPHABET)  # a fast look
        yield _RUN.sub(replaced, text) if may_have else text


def cut_outside_base64(parts: Iterator[str]) -> Iterator[str]:
    """The parts of one text, cut anew so that a run of base64 lies in one part, unless it has megabytes."""
    held = ""
    for part in parts:
        cut = len(part.rstrip(_ALPHABET + "\r\n=%:;,."))
        if not cut and len(held) > _MAX_HELD:
            cut = part.rfind("\n", 0, len(part) // 2) + 1 or len(part) // 2  # both sides stay long enough to be known
        if cut:
            yield held + part[:cut]
            held = ""
        held += part[cut:]
    yield held
