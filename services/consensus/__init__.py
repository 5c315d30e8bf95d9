"""Consensus service: the Raft log and the state that the group agrees on (leases, recovery journal, registry).

A code such as (E4) follows a rule that `RULES.md` in this folder lists. The log's clock is the latest wall
time that a leader has stamped on an applied entry: it is the same on every member, and never goes back.
"""

import services.shared.runtime  # noqa: F401  Before gRPC is imported.
