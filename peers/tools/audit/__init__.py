"""The report of `tapestry audit verify`, which tells a reader without technical knowledge who received what, and when.

    traffic.py       sums up the ledger's messages by recipient and kind
    kinds.py         explains each kind of message
    decisions.py     words the ledger's other entries: the data that was trained on, refusals and gaps
    withdrawals.py   words the data that was withdrawn here, and whether the model still depends on it
    run_changes.py   words the withdrawals, rollbacks and replaced keys in the run's records
    recipients.py    finds each recipient's member and country in signed documents
    report.py        combines these into the report, whose fields are those of `--json`
    wording.py       has the report's words, which `text.py` prints and `markup.py` turns into a page of HTML

Whether the ledger is intact is decided before, by `swarm.sovereignty.auditing`.
"""
