"""The rules of planned work; see `docs/how-to/planned-work.md`. Pure.

Each kind of work is a function from the state of a cluster to its next move. Whatever must be remembered is in the
record of the cluster, so any leader continues it.
"""
