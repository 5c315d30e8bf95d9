"""Consensus service: the Raft log and the state that the group agrees on (leases, recovery journal, registry).

Codes such as (E4) name a rule in `docs/reference/consensus-rules.md`.
"""

import services.shared.runtime  # noqa: F401  Before gRPC is imported.
