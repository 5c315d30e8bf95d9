"""The optional agent of a database host: reports what only the host knows, and executes typed requests of nodes.

It decides nothing. See `docs/how-to/agent.md`.
"""
