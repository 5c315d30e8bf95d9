"""The procedure of each kind of recovery. Pure.

A procedure is a generator that reads from top to bottom: it yields steps, and receives their results. See `run.py`.
Most modules also have a planner, `plan_...`, which decides what to do and returns a plan or a refusal. A function
`why_...` returns the reason for a refusal, or an empty value if there is none.
"""
