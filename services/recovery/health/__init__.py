"""The verdict on health; `docs/reference/health.md` explains it.

Only `monitor.py` and `budget.py` read a clock. The other modules get all inputs as arguments.
"""
