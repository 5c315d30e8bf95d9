"""Rotation of files with secrets."""

from pathlib import Path

from services.recovery.__main__ import Inputs
from services.recovery.core.model.hooks import PostEvent
from services.recovery.settings import RecoverySettings
from services.shared.runtime.config.configuration import read_settings
from services.shared.runtime.config.reloading import Reloading


def test_last_valid_value_applies_while_a_file_is_unusable(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text("1")
    current = Reloading(lambda: int(file.read_text() or 0), file)
    for text in ("2", "", "invalid"):
        file.write_text(text)
        assert current() == 2
    file.unlink()
    assert current() == 2
    file.write_text("3")
    assert current() == 3


def test_all_secrets_of_recovery_are_rotated(tmp_path: Path) -> None:
    file = tmp_path / "secret"
    file.write_text("json://old\n")
    file.chmod(0o600)
    names = [name for name in RecoverySettings.model_fields if name.endswith(("password_file", "token_file"))]
    names.remove("mysql_reader_password_file")  # Only discovery uses it.
    given = {
        "mysql_replication_user": "repl",
        "mysql_clone_user": "clone",
        "zookeeper_user": "primacy",
        **dict.fromkeys(names, file),
    }
    inputs = Inputs.read(RecoverySettings.model_validate(given), {"PRIMACY_CONFIG": ""})
    file.write_text("json://new\n")
    credentials = inputs.reach.credentials
    assert [
        inputs.reach.connection.current_password(),
        *(account.password for account in (credentials.account, credentials.cloning) if account),
        inputs.access.consul_token(),
        inputs.access.etcd_account.password(),
        inputs.access.zookeeper_account.password(),
        inputs.proxysql.password(),
    ] == ["json://new"] * len(names)


def test_hooks_and_targets_follow_the_file_unless_it_has_a_mistake(tmp_path: Path) -> None:
    file = tmp_path / "primacy.toml"
    environ = {"PRIMACY_CONFIG": str(file)}

    def write(secret: str, more: str = "") -> None:
        hook = f'[[hooks.post_failover]]\nname = "chat"\nhttp.url = "https://chat/{secret}"'
        file.write_text(f'[recovery]\nnotify = ["json://{secret}"]\n{more}\n{hook}')

    def current() -> tuple[str, object]:
        return inputs.targets()[0].url, inputs.hooks().hooks[0].action

    write("old")
    inputs = Inputs.read(read_settings(RecoverySettings, environ), environ)
    for mistake in ("polcy = 1", 'apply_timeout = "soon"', "not TOML"):
        write("new", mistake)
        assert current() == ("json://old", PostEvent("https://chat/old", {}))
    write("new")
    assert current() == ("json://new", PostEvent("https://chat/new", {}))
