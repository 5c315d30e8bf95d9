"""gRPC clients that present a certificate."""

import grpc
from primacy.discovery.v1 import discovery_pb2_grpc

from lab.nodes.certificates import Certificate


def secure_channel(port: int, certificate: Certificate) -> grpc.aio.Channel:
    credentials = grpc.ssl_channel_credentials(
        certificate.ca.read_bytes(), certificate.key.read_bytes(), certificate.cert.read_bytes()
    )
    return grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials, (("grpc.ssl_target_name_override", "node1"),))


def stub(port: int, certificate: Certificate) -> discovery_pb2_grpc.DiscoveryServiceAsyncStub:
    return discovery_pb2_grpc.DiscoveryServiceStub(secure_channel(port, certificate))
