"""Values of the Raft core for tests."""

from services.consensus.core.raft.model import Configuration, RaftMember, configuration_of


def group_of(*voters: int) -> Configuration:
    """Return a configuration of voters that have ids only."""
    return configuration_of(RaftMember(member_id) for member_id in voters)
