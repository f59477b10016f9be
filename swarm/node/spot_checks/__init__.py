"""Audits of contributions on the run's public text (`weights.audited`). Begin with `examiner.py`."""
