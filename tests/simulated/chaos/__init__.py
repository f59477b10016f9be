"""Tests of whole swarms under faults, in virtual time. The random fault schedules begin in `schedules.py`."""
