"""What a backup has in the clear."""

import tomllib
from pathlib import Path

import pytest

from services.ctl.backup_secrets import is_certificate, without_secrets

CERTIFICATE = b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        pytest.param(
            '[consensus]\nshared_backend = "mysql://u:hunter2@db/s"', ["consensus.shared_backend"], id="backend"
        ),
        pytest.param('recovery = { notify = ["slack://hunter2"] }', ["recovery.notify"], id="inline table"),
        pytest.param(
            "[recovery.mysql]\nreplication_credentials_query = \"SELECT 'u', 'hunter2'\"",
            ["recovery.mysql.replication_credentials_query"],
            id="for one service",
        ),
        pytest.param('trace_url = "https://u:hunter2@traces/{trace_id}"', ["trace_url"], id="login in any URL"),
        pytest.param('\ufeffsite = "dc1"  # hunter2\r\n', [], id="comment, as Notepad saves it"),
    ],
)
def test_secret_settings_are_left_out(text, keys):
    public, left_out = without_secrets(text.encode())
    assert (left_out, b"hunter2" in public) == (keys, False)


def test_other_settings_stay():
    text = 'link_url = "https://console:8443/r"\n[consensus]\nstore_url = "sqlite:///a.db"\n[recovery]\nnotify = []'
    public, left_out = without_secrets(text.encode())
    assert (tomllib.loads(public.decode()), left_out) == (tomllib.loads(text), [])


@pytest.mark.parametrize(
    ("name", "content", "is_public"),
    [
        pytest.param("ca.pem", b"# Root\n" + 2 * CERTIFICATE, True, id="bundle"),
        pytest.param("client.pem", CERTIFICATE + b"-----BEGIN EC PRIVATE KEY-----\n", False, id="with its key"),
        pytest.param("hook.sh", b"TOKEN=hunter2\n" + CERTIFICATE, False, id="script"),
    ],
)
def test_only_a_file_of_certificates_is_public(name, content, is_public):
    assert is_certificate(Path(name), content) is is_public
