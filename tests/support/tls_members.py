"""Gives members of a consensus group certificates."""

import grpc
from primacy.consensus.v1 import state_pb2, state_pb2_grpc

from lab.nodes.certificates import Certificate
from lab.nodes.consensus_group import MemberProcess


def equip(member: MemberProcess, certificate: Certificate) -> None:
    for setting, path in (("CERT", certificate.cert), ("KEY", certificate.key), ("CA", certificate.ca)):
        member.environment[f"PRIMACY_CONSENSUS_TLS_{setting}_FILE"] = str(path)
    member.credentials = grpc.ssl_channel_credentials(
        certificate.ca.read_bytes(), certificate.key.read_bytes(), certificate.cert.read_bytes()
    )


async def accepts_callers(member: MemberProcess) -> None:
    """Wait until a member has caught up with a leader: before that, it accepts only its own certificate."""
    stub = state_pb2_grpc.StateServiceStub(member.channel)
    stream = stub.WatchTrust(
        state_pb2.WatchTrustRequest(), timeout=30, wait_for_ready=True
    )  # It may still be starting.
    async for message in stream:
        if message.current:
            break
    stream.cancel()
