"""The secrets in the archive of `primacy node backup`, and the restore of an archive of each release."""

import json
import shutil
import subprocess
import tarfile
import tomllib

import pytest

from lab.eventually import eventually
from lab.ports import ports_in_a_row
from services.shared.runtime.clock import wall_now
from services.shared.runtime.config.nodes import Service
from tests.support.hosts import Host, hosts_in
from tests.support.release_stores import BACKUP_ORIGIN, PASSPHRASE, STORES

pytestmark = pytest.mark.timeout(600)

SECRET_SETTINGS = """\
# The former password was hunter2-in-comment.
[recovery]
notify = ["slack://hunter2a/hunter2b/hunter2c"]
apply_timeout = "17s"

[[hooks.pre_failover]]
name = "page"
exec.argv = ["/bin/true", "hunter2-in-hook"]

[discovery]
store_url = "mysql+pymysql://store:hunter2-in-url@db.invalid/primacy"
"""


def content_of(host):
    files = (*host.config_file.parent.rglob("*"), *host.keys.directory.iterdir())
    return {file: (file.read_bytes(), file.stat().st_mode) for file in files if file.is_file()}


def unpack(host, archive):
    shutil.rmtree(host.directory)
    subprocess.run(("tar", "--extract", "--keep-old-files", "--file", archive, "--directory", "/"), check=True)


async def test_secrets_are_encrypted_or_left_out_and_the_restore_says_what_is_missing(tmp_path):
    host, plain, encrypted = Host(tmp_path / "host", "db-a"), tmp_path / "plain.tar", tmp_path / "encrypted.tar"
    host.configure()
    await host.json("init", "--seed", f"127.0.0.1:{ports_in_a_row(1)}", "--replication-user", "repl", *host.options)
    etc = host.config_file.parent
    (etc / "primacy.d").mkdir()
    (drop_in := etc / "primacy.d/own.toml").write_text(SECRET_SETTINGS)
    for name in ("upstream-legacy", "primacy.toml~", "fence.sh", "token.pem"):
        (etc / name).write_text(f"hunter2-in-{name}\n")
    passwords = [file.read_bytes().strip() for file in etc.glob("*password")]
    assert len(passwords) >= 3
    (passphrase := tmp_path / "passphrase").write_text(PASSPHRASE)
    (observations := host.keys.directory.with_name("observations.pb")).write_bytes(b"\x18\x01")
    before = content_of(host)

    done = await host.run("node", "backup", str(plain))
    await host.json("node", "backup", str(encrypted), "--passphrase-file", str(passphrase))

    for archive in (plain, encrypted):
        assert [secret for secret in (*passwords, b"hunter2", b"IDENTIFIED") if secret in archive.read_bytes()] == []
    assert f"{etc}/reader_password" in done.out, done
    unpack(host, encrypted)
    await host.json("node", "restore-keys", "--passphrase-file", str(passphrase))
    assert content_of(host) == before
    assert observations.read_bytes() == b"\x18\x01"

    for archive in (plain, encrypted):  # The passphrase may be lost.
        unpack(host, archive)
        done = await host.run("node", "restore-keys", "--new-authority")
        expected = (f"{etc}/password\n", f"{etc}/upstream-legacy\n", f"{drop_in}: hooks\n", "accounts set-password")
        assert [text for text in expected if text not in done.out] == [], done
    assert tomllib.loads(drop_in.read_text())["recovery"]["apply_timeout"] == "17s"
    mistakes = (await host.run("node", "config", "check")).out
    assert [key for key in ("hooks", "notify", "store_url", "password_file") if key not in mistakes] == [], mistakes


def move_to(host, original):
    """Give a restored configuration the directory and the address of a host; a user would take the former ones."""
    address = tomllib.loads(text := host.config_file.read_text())["address"]
    host.config_file.write_text(text.replace(original, str(host.directory)).replace(address, str(host.address)))


@pytest.mark.parametrize("release", sorted(STORES.iterdir()), ids=lambda directory: directory.name)
async def test_backup_of_a_release_is_restored(tmp_path, release):
    original = f"{BACKUP_ORIGIN}/host1"
    with hosts_in(tmp_path) as hosts:
        host = hosts.new("db-a")
        with tarfile.open(release / "backup.tar.gz") as archive:
            for entry in archive:
                entry.name = entry.name.removeprefix(f"{original[1:]}/")
                archive.extract(entry, host.directory, filter="data")
        move_to(host, original)
        passwords = {file: file.read_text() for file in host.config_file.parent.glob("*password")}
        (passphrase := tmp_path / "passphrase").write_text(PASSPHRASE)

        await host.json("node", "restore-keys", "--passphrase-file", str(passphrase))
        move_to(host, original)  # Since 0.4.0, that restores the whole configuration too.
        await host.json("node", "force-new-group", "--i-accept-loss")
        host.keys.renew(wall_now())  # A gateway does that at its start, after 45 days.
        host.start(Service.CONSENSUS)  # Discovery would probe the ports of the former servers.

        async def read_policies():
            done = await host.run("policy", "list", "--output", "json")
            return done.code == 0 and json.loads(done.out)["policies"]

        (policy,) = await eventually(read_policies, within=120, message=host.logs)
        assert (policy["failure_timeout"], policy["written"]["reason"]) == ("8s", "example")
        assert {file: file.read_text() for file in passwords} == passwords
        assert host.config_file.with_name("password").read_text()
