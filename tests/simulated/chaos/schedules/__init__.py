"""Random fault schedules. A schedule is a simulated swarm and a series of faults, all drawn from one seed.

__main__.py    the command and its options
seeds.py       plays many seeds, and adds up their results
play.py        the course of one schedule: a storm of faults, the recovery, and the checks
plan.py        what is drawn before the swarm starts
families.py    the swarms and charters of `tapestry found`
legacy.py      those with rules that it no longer writes, of which some begin from `old_disks.py`
swarm.py       the running swarm
faults.py      crashes, network faults and broken hardware; the faulty member is in `../arbitrary`
governance.py  the members' commands, including rollbacks
recovery.py    the progress that must follow the storm
safety.py      what must never happen
"""
