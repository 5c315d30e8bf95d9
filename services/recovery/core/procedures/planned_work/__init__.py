"""The rules of planned work; see `docs/how-to/planned-work.md`. Pure.

Each kind of work is a function from the state of a cluster to its next move (see `moves.py`). The controller carries
out that move, and calls the function again until it returns None. All progress is stored in the cluster record, so any
leader can continue the work.
"""
