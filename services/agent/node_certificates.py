"""Finds out which certificate a node has, and whether its group still accepts that certificate.

A gRPC client cannot see the certificate of its server. So the agent first makes a TLS handshake of its own, and then
lets gRPC accept only the certificate that it has seen there.
"""

import asyncio
import ssl
from collections.abc import Sequence
from contextlib import closing
from typing import Final

from primacy.consensus.v1.state_pb2 import TrustState

from services.agent.membership import CertificateCheck
from services.agent.settings import AgentSettings
from services.shared.runtime.security.identification import Identity

# Lazy: only TLS needs `cryptography`, which takes 10 MB.
lazy from services.shared.runtime.security.issuers import GroupIssuers, OwnCertificates

_HANDSHAKE_S: Final = 3.0


async def identify(host: str, addresses: Sequence[str], port: int, settings: AgentSettings) -> Identity:
    """Return the verified certificates of a node, from the first of its addresses that responds; raise `OSError`."""
    for address in addresses[:-1]:
        try:
            return await _handshake(host, address, port, settings)
        except OSError:
            continue
    return await _handshake(host, addresses[-1], port, settings)


async def _handshake(host: str, address: str, port: int, settings: AgentSettings) -> Identity:
    try:
        async with asyncio.timeout(_HANDSHAKE_S):
            _, writer = await asyncio.open_connection(address, port)
            with closing(writer):
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # As in gRPC, an authority need not be a root.
                context.load_verify_locations(settings.tls.ca_file)
                context.load_cert_chain(settings.tls.cert_file, settings.tls.key_file, password="")
                context.set_alpn_protocols(["h2"])
                await writer.start_tls(context, server_hostname=host)
                chain = writer.get_extra_info("ssl_object").get_verified_chain()
                own, *issuers = (ssl.DER_cert_to_PEM_cert(certificate).encode() for certificate in chain)
    except TimeoutError:
        raise OSError(f"no TLS handshake within {_HANDSHAKE_S:g} s") from None
    return Identity(host, certificate=own, chain=b"".join(issuers))


def certificate_check(trust: TrustState, settings: AgentSettings) -> CertificateCheck:
    """Return the check that nodes with this trust apply to one another; raise `OSError` or `ValueError`."""
    authority_file, _, certificate_file = settings.tls_files
    return GroupIssuers(trust, OwnCertificates.read(authority_file, certificate_file), follows_chains=True).refusal
