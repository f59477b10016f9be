"""Asks a home router to forward the port, by NAT-PMP or UPnP. Read `forwarding.py` first."""
