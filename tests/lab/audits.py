"""Measures the time and traffic that spot checks cost four real trainers: `make lab NAME=audits`. Needs `apt-get`.

The trainers read fortunes in three languages and check each other's updates. The lab ends at the first verdict after
four checks. It fails if an honest trainer fails, if none passes, or if the checks take more than 3 % of the trainers'
time or of all bytes. A server's first two checks are outside its budget.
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
    options = parser.parse_args()
    options.cache.mkdir(parents=True, exist_ok=True)
    machine = fingerprint()
    current_commit()  # remembers the commit now, because the code may change during the run
    text = "\n".join(
        fortune for language in ("de", "ru", "zh") for fortune in fortunes(language, options.cache.resolve())
    )
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        folder = Path(name)
        peers = start_spot_checked_run(folder, stack, text)
        server, *pcs = peers
        for pc in pcs:
            pc.wait_for(events.FirstCounted)
        before = server.events_of(events.BytesOut)[-1].by_kind
        began_s = time.monotonic()
        while time.monotonic() - began_s < 60 * options.minutes:
            server.wait_for_round(server.round + 5)
            checks = server.events_of(events.Audited)
            print(f"round {server.round}:", *(list(check.t.values()) for check in checks), flush=True)
            if len(checks) >= 4 and any(event.round < server.round for event in server.events_of(events.AuditVerdict)):
                break
        took_s = time.monotonic() - began_s
        run_json("page", folder / "server", "--out", folder / "page")
        credit = json.loads((folder / "page" / "credit.json").read_text())["credit"]
        checks = server.events_of(events.Audited)
        sent = [Counter(peer.events_of(events.BytesOut)[-1].by_kind) for peer in peers]
        spot_check_bytes = sent[0]["audited"] + sent[0]["corpus"] - before["corpus"]
        figures = {
            "rounds": server.round,
            "trainers_s": len(pcs) * took_s,
            "t": [list(check.t.values()) for check in checks],
            "failed": sum(not event.has_passed for event in server.events_of(events.AuditVerdict)),
            "checked_on_the_page": sum(entry["checked_tokens"] > 0 for entry in credit),
            "first_two_audits_s": sum(check.seconds for check in checks[:2]),
            "time_share": sum(check.seconds for check in checks[2:]) / (len(pcs) * took_s),
            "bytes_share": spot_check_bytes / sum(by_kind["update"] + by_kind["result"] for by_kind in sent),
        }
    print(figures)
    write_summary(options.out, machine, "python -m tests.lab.audits", figures)
    cost = max(figures["time_share"], figures["bytes_share"])
    return int(figures["failed"] or not figures["checked_on_the_page"] or cost > 0.03)


if __name__ == "__main__":
    sys.exit(main())
