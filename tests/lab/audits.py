"""Four real trainers audit each other on fortunes in three languages: `python -m tests.lab.audits`. Needs `apt-get`.

It ends at the first verdict after four audits. It fails if an honest trainer fails, if none passes, or if audits take
more than 3 % of the trainers' time or of all bytes. A server's first two audits are outside its budget.
"""

import argparse
import json
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

from benchmarks.harness import current_commit, fingerprint
from swarm import events
from tests.lab.languages.updates import fortunes
from tests.processes.commands import run_json
from tests.processes.spot_checked_run import start_spot_checked_run
from tests.summary import write_summary


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cache", type=Path, default=Path(tempfile.gettempdir(), "languages"), help="keeps the text")
    parser.add_argument("--minutes", type=float, default=45, help="at most")
    parser.add_argument("--out", type=Path, help="a JSON file for the result")
    given = parser.parse_args()
    given.cache.mkdir(parents=True, exist_ok=True)
    # the code may change meanwhile
    machine = fingerprint()
    _ = current_commit()
    text = "\n".join(one for language in ("de", "ru", "zh") for one in fortunes(language, given.cache.resolve()))
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        server, *pcs = peers = start_spot_checked_run(folder := Path(name), stack, text)
        for pc in pcs:
            pc.wait_for(events.FirstCounted)
        before = server.events_of(events.BytesOut)[-1].by_kind
        began_s = time.monotonic()
        while time.monotonic() - began_s < 60 * given.minutes:
            server.wait_for_round(server.round + 5)
            audits = server.events_of(events.Audited)
            print(f"round {server.round}:", *(list(each.t.values()) for each in audits), flush=True)
            if len(audits) >= 4 and any(each.round < server.round for each in server.events_of(events.AuditVerdict)):
                break
        took_s = time.monotonic() - began_s
        run_json("page", folder / "server", "--out", folder / "page")
        credit = json.loads((folder / "page" / "credit.json").read_text())["credit"]
        audits = server.events_of(events.Audited)
        sent = [Counter(one.events_of(events.BytesOut)[-1].by_kind) for one in peers]
        spot_check_bytes = sent[0]["audited"] + sent[0]["corpus"] - before["corpus"]
        figures = {
            "rounds": server.round,
            "trainers_s": len(pcs) * took_s,
            "t": [list(each.t.values()) for each in audits],
            "failed": sum(not each.has_passed for each in server.events_of(events.AuditVerdict)),
            "checked_on_the_page": sum(each["checked_tokens"] > 0 for each in credit),
            "first_two_audits_s": sum(each.seconds for each in audits[:2]),
            "time_share": sum(each.seconds for each in audits[2:]) / (len(pcs) * took_s),
            "bytes_share": spot_check_bytes / sum(each["update"] + each["result"] for each in sent),
        }
    print(figures)
    write_summary(given.out, machine, "python -m tests.lab.audits", figures)
    cost = max(figures["time_share"], figures["bytes_share"])
    return int(figures["failed"] or not figures["checked_on_the_page"] or cost > 0.03)


if __name__ == "__main__":
    sys.exit(main())
