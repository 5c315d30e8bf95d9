"""What servers have to prove before they get a password."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest

from lab.nodes.certificates import Authority
from services.recovery.settings import RecoverySettings
from services.shared.mysql.access import tls_context
from services.shared.mysql.client import may_be_unverified


@pytest.mark.parametrize(
    ("given", "verified_only"),
    [
        pytest.param({}, None, id="nothing"),
        pytest.param({"mysql_tls": "required", "mysql_tls_ca_file": "ca.pem"}, True, id="authority"),
        pytest.param({"mysql_tls_ca_file": "ca.pem"}, True, id="authority-alone"),
        pytest.param({"mysql_tls": "off", "mysql_tls_ca_file": "ca.pem"}, None, id="authority-without-tls"),
        pytest.param({"mysql_server_key_file": "ca.pem"}, True, id="key"),
        pytest.param({"mysql_server_key_file": "ca.pem", "mysql_verified_only": False}, False, id="switched-off"),
        pytest.param({"mysql_verified_only": True}, True, id="switched-on"),
    ],
)
def test_servers_have_to_prove_who_they_are_where_they_can(
    given: dict[str, object], verified_only: bool | None, tmp_path: Path
) -> None:
    (tmp_path / "password").write_text("se-cret")
    (tmp_path / "password").chmod(0o600)
    Authority(tmp_path)
    files = {name: tmp_path / str(value) if name.endswith("_file") else value for name, value in given.items()}
    settings = RecoverySettings(mysql_password_file=tmp_path / "password", **files)  # type: ignore[arg-type]
    connection = settings.connection(timedelta(seconds=1))
    assert connection.verified_only is verified_only
    assert settings.verifies_servers is (given.get("mysql_tls") == "required")
    assert connection.channels_may_request_keys is (given.get("mysql_verified_only") is not True)


@pytest.mark.parametrize(
    ("address", "private"),
    [
        ("127.0.0.1", True),
        ("10.1.2.3", True),
        ("192.168.7.1", True),
        ("100.64.0.9", True),
        ("fd00::7", True),
        ("fe80::1%eth0", True),
        ("8.8.8.8", False),
        ("2606:4700::1", False),
    ],
)
def test_without_any_proof_the_password_stays_in_private_networks(address: str, private: bool) -> None:
    assert may_be_unverified(address, verified_only=None) is private
    assert may_be_unverified(address, verified_only=False)
    assert not may_be_unverified(address, verified_only=True)


def test_connection_to_a_dead_server_breaks_no_other_of_its_thread(tmp_path: Path) -> None:
    """OpenSSL 3.0 passes this in any case; the packages have a newer one."""
    certificate = Authority(tmp_path).issue("db")
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serving.load_cert_chain(certificate.cert, certificate.key)
    serving.num_tickets = 0  # A client that reads one forgets its earlier errors.

    def connect() -> tuple[ssl.SSLSocket, ssl.SSLSocket]:
        client, server = socket.socketpair()
        with ThreadPoolExecutor() as threads:
            accepted = threads.submit(serving.wrap_socket, server, server_side=True)
            return tls_context(None, verify_names=False).wrap_socket(client), accepted.result()

    (to_primary, primary), (to_replica, replica) = connect(), connect()
    with to_primary, to_replica, replica:
        primary.close()
        with pytest.raises((BrokenPipeError, ssl.SSLEOFError)):
            to_primary.sendall(b"query")
        to_replica.setblocking(False)
        with pytest.raises(ssl.SSLWantReadError):
            to_replica.recv(1)
