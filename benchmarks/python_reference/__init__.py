"""A fixed English text for benchmarks and tests: Python's language reference, as of release 3.11.7.

Every Python has these pages for `help()`, but their wording changes between patch releases. Results that trained on
the installed copy would therefore differ from machine to machine. `LICENSE` in this folder has the credit.
"""

import json
import lzma
from functools import cache
from importlib.resources import files


@cache
def reference_pages() -> tuple[str, ...]:
    """Return the reference's 79 pages, which have 465,000 characters together. Some pages occur twice."""
    compressed = files(__name__).joinpath("pages.json.xz").read_bytes()
    return tuple(json.loads(lzma.decompress(compressed)))
