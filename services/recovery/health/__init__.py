"""The verdict on health; `docs/reference/health.md` explains it.

Only `monitor.py`, `dry_runs.py` and `budget.py` read a clock. `evidence.py` and `assessment.py` also read the state of
this node. The other modules get all inputs as arguments.
"""
