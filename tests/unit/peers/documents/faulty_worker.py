"""A parser process that misbehaves as the document says: "crash", "spin", "sleep", "grow", "print" or "plod"."""

import io
import os
import runpy
import signal
import sys
import threading
from collections import Counter
from importlib.util import find_spec
from pathlib import Path

PEERS = Path(find_spec("peers").origin).parent  # may be an installed wheel
runpy.run_path(str(PEERS / "documents/__main__.py"))  # without running its `main`

from peers.documents import worker  # noqa: E402 - loads faster after the line above
from peers.documents.limits import Budget  # noqa: E402
from peers.documents.remarks import Remark  # noqa: E402


def misbehave(text: str, counts: Counter[Remark]) -> str:
    if "plod" in text:  # takes a second, in small steps
        end_s = sum(os.times()[:2]) + 1
        while sum(os.times()[:2]) < end_s:
            Budget(io.BytesIO()).spend(1)
    if "crash" in text:
        os.kill(os.getpid(), signal.SIGSEGV)
    if "spin" in text:
        sum(range(10**15))  # native code that never lets Python handle a signal
    if "sleep" in text:
        threading.Event().wait()
    if "grow" in text:
        held = b"x" * 2**28  # noqa: F841
        threading.Event().wait()
    if "print" in text:
        os.write(1, text.encode())
        os.write(2, text.encode())
    return text


worker.without_garbage = misbehave
worker.main(parent_pid=int(sys.argv[1]))
