"""Enrolls with an invitation, and checks the certificates and refusals that result."""

import asyncio
import subprocess
from pathlib import Path

from services.ctl.enrollment import enroll
from services.shared.runtime.security.certificates import PrivateKey
from services.shared.runtime.security.enrollment import Enrollment, Invitation
from tests.support.hosts import Host


async def redeem(host: Host, token: str, key: PrivateKey) -> Enrollment:
    return (await asyncio.to_thread(enroll, host.address, Invitation.parse(token), key))[1]


async def refusal(host: Host, *arguments: str) -> str:
    done = await host.run(*arguments)
    assert done.code in (1, 2, 3), done
    return done.err


def verify_strictly(authority: Path, certificate: Path, purpose: str) -> bool:
    command = ("openssl", "verify", "-x509_strict", "-purpose", purpose, "-CAfile", authority, "-untrusted")
    return subprocess.run((*command, certificate, certificate), check=False).returncode == 0
