"""Runs steps on servers: the only code that changes one. The lease is checked before each statement.

Each step is in the module that has the name of its module in `core/model/steps/`. `executor.py` runs them in threads,
with the `Work` of `work.py` and a session of `session.py`.
"""
