"""Lanes: direct, encrypted TCP connections that carry the bulk of a round. Begin with `lanes.py`."""
