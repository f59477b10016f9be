"""Clients that connect to a run without taking part in its rounds.

`observer` and `watcher` follow a run for `tapestry watch` and the dashboard. The other clients are *visitors*, which
connect through `entrance` and verify the run's records in `visitor_chain`. They download the model (`visit`), deliver
amendments (`steering`), or restart the run (`recovery`, `rollback`).
"""
