"""The files of a node, as `primacy init` and `primacy join` write them.

Both commands can be interrupted anywhere, and repeated. Keys that others know are reused, and every file is
replaced atomically. `primacy.toml` is first written as `primacy.toml.new`, and renamed last, when the store was created
or the member was added: the services do not start without it.
"""

import contextlib
import os
import secrets
import stat
import tomllib
from collections.abc import Iterable, Iterator, Mapping, MutableMapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, Final, Self

import tomlkit
from cryptography import x509
from tomlkit.exceptions import TOMLKitError

from services.ctl.backup_secrets import NOTICE_FILE
from services.ctl.configuration import mistakes
from services.ctl.encrypted_keys import SUFFIX, decrypt
from services.ctl.failure import CtlError, Exit
from services.ctl.program import run_program
from services.shared.mysql.account_hosts import as_account_hosts
from services.shared.mysql.account_sql import account_statements, as_script
from services.shared.mysql.host_procedures import procedure_statements
from services.shared.mysql.privileges import INSTALLED_READER_TASKS, INSTALLED_TASKS, Task
from services.shared.runtime.clock import wall_now
from services.shared.runtime.config.nodes import DEFAULT_BASE_PORT, NodeAddress
from services.shared.runtime.config.sources import DATA_DIR, DROP_IN_DIRECTORY, ConfigFile, merge_tables, resolve_path
from services.shared.runtime.config.values import (
    CONFIG_VARIABLE,
    JOINED_FILE,
    config_path_to_write,
    read_secret,
    read_text,
    split_list,
)
from services.shared.runtime.private_files import GROUP_READABLE, replace_file
from services.shared.runtime.security.certificates import (
    NODE_LIFETIME,
    NodeKeys,
    Signer,
    key_id,
    key_pem,
    names_in,
    new_key,
    private_key,
    read_key,
)
from services.shared.runtime.security.enrollment import Enrollment
from services.shared.runtime.security.roles import Grant, Role
from services.shared.runtime.security.trust import FIRST_MEMBER_ID, member_id_of

_OF_ONE_NODE: Final = (
    "tls",
    "bind",
    "data_dir",
    "store_url",
    "acknowledged_file",
    "member_id",
    "members",
    "console_cert_file",
)
"""Keys, in any table, that a new node does not take from the one that admits it."""
_NODE: Final = Grant(Role.NODE)
_MYSQL_DEFAULTS: Final = {
    "user": "primacy",
    "password_file": "password",
    "reader_user": "primacy_reader",
    "reader_password_file": "reader_password",
}

Config = MutableMapping[str, Any]


@dataclass(frozen=True, slots=True)
class NodeIdentity:
    """What distinguishes a node from the others; `hosts` are further names for its certificate."""

    name: str
    site: str
    address: NodeAddress
    hosts: Sequence[str] = ()

    @property
    def address_text(self) -> str:
        return short_address(self.address)


@dataclass(frozen=True, slots=True)
class MysqlAccount:
    """An account of primacy on the MySQL servers.

    Attributes:
        prefix: That of its two keys in the table `[mysql]`, such as `reader_`.
        password_file: As `primacy.toml` names it. The file may not exist yet.
        is_imported: The operator has created the account, so its hosts and privileges stay as they are.
        hosts: The addresses or patterns for which it is created.
        is_managed: The leader creates it for the addresses of further hosts, and drops those of removed ones.
    """

    prefix: str
    user: str
    password_file: str
    password: str = field(repr=False)
    tasks: Sequence[Task]
    is_imported: bool = False
    hosts: Sequence[str] = ()
    is_managed: bool = False

    @property
    def is_for_nodes(self) -> bool:
        """Whether nodes log in with it. Database hosts use the others."""
        return Task.PROBE in self.tasks

    def tasks_from(self, host: str) -> Sequence[Task]:
        """Return its tasks for one host. Only an account for a single address may add addresses."""
        admits = self.is_managed and Task.RECOVER in self.tasks and as_account_hosts([host])
        return (*self.tasks, Task.ADMIT_HOSTS) if admits else self.tasks


def accounts_script(accounts: Sequence[MysqlAccount]) -> str:
    """Return the SQL that creates accounts for their hosts."""
    statements = list_procedure_statements(accounts)
    for account in accounts:
        for host in account.hosts:
            statements += account_statements(f"{account.user}@{host}", account.password, account.tasks_from(host))
    return as_script(statements)


def list_procedure_statements(accounts: Iterable[MysqlAccount]) -> list[str]:
    """Return the statements with which the leader can keep the addresses of the managed accounts; none without any."""
    tasks_by_user = {account.user: account.tasks_from("127.0.0.1") for account in accounts if account.is_managed}
    return procedure_statements(tasks_by_user) if tasks_by_user else []


def short_address(address: NodeAddress) -> str:
    """Return an address as people write it: without the default port."""
    return str(address).removesuffix(f":{DEFAULT_BASE_PORT}")


@dataclass(frozen=True, slots=True)
class NodeFiles:
    """Paths of a node. Methods raise `CtlError`, `OSError`, or `ValueError` for a damaged file.

    Attributes:
        written: Content of `primacy.toml` when the command started; empty if there was none.
        drop_ins: Content of its drop-ins, which have priority, and are never copied into `primacy.toml`.
    """

    config_file: Path
    data_dir: Path
    written: Config
    drop_ins: Mapping[str, Any]

    @classmethod
    def of(cls, data_dir: Path | None) -> Self:
        """Return the files of this host; `data_dir` None = that in `primacy.toml`, or the default one."""
        config_file = config_path_to_write(os.environ).absolute()
        written = _read(config_file) if config_file.exists() else tomlkit.document()
        drop_ins = ConfigFile.read_drop_ins(config_file).tables
        configured = resolve_path(drop_ins.get("data_dir") or written.get("data_dir", DATA_DIR), config_file.parent)
        return cls(config_file, configured if data_dir is None else data_dir.absolute(), written, drop_ins)

    @property
    def config(self) -> Config:
        """The settings that were in force when the command started."""
        return self._with_drop_ins(self.written)

    def as_pending(self) -> NodeFiles:
        """Return these files as they will be after `activate`."""
        return NodeFiles(self.config_file, self.data_dir, _read(self.pending_file), self.drop_ins)

    @property
    def pending_file(self) -> Path:
        return self.config_file.with_name(f"{self.config_file.name}.new")

    @property
    def accounts_file(self) -> Path:
        return self.config_file.with_name("accounts.sql")

    @property
    def joined_file(self) -> Path:
        return self.data_dir / JOINED_FILE

    @property
    def keys(self) -> NodeKeys:
        return NodeKeys(self.data_dir / "tls")

    @property
    def member_id(self) -> int:
        """The id in `primacy.toml`; 0 = neither command has completed it."""
        return _member_id(self.written)

    @property
    def pending_member_id(self) -> int:
        """The id in the pending configuration; 0 = there is none."""
        return _member_id(_read(self.pending_file)) if self.pending_file.exists() else 0

    @property
    def has_store(self) -> bool:
        """Whether consensus has left a database in the data directory, or the file that accompanies one."""
        return any(self.data_dir.glob("consensus*"))

    @property
    def own_certificate(self) -> Path | None:
        """The certificate from another PKI that `primacy.toml` names; None = primacy signs one."""
        file = self._path(self.config.get("tls", {}).get("cert_file", self.keys.certificate))
        return None if file == self.keys.certificate else file

    def joining_id(self) -> int:
        """Return the member id of this data directory, 0 = it has none yet.

        It is derived from a key there: a repeated command finds the same id, and an emptied directory gets a new one.
        """
        file = self.keys.signer_key
        return member_id_of(key_id(read_key(file).public_key())) if file.exists() else 0

    def create_directories(self) -> None:
        for directory in (self.config_file.parent, self.data_dir, self.keys.directory):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if os.geteuid() == 0:
            owner = self.data_dir.stat()
            os.chown(self.keys.directory, owner.st_uid, owner.st_gid, follow_symlinks=False)

    @contextlib.contextmanager
    def directories_for_enrollment(self) -> Iterator[None]:
        """Create the directories; if the block raises, remove the new ones that are still empty."""
        missing = [path for path in (self.keys.directory, self.data_dir, self.config_file.parent) if not path.exists()]
        self.create_directories()
        try:
            yield
        except CtlError:
            for directory in missing:
                with contextlib.suppress(OSError):
                    directory.rmdir()
            raise

    def accounts(
        self, replication_user: str = "", replication_password: str | None = None, clone_user: str = ""
    ) -> list[MysqlAccount]:
        """Return the accounts for discovery, recovery, replication and copies, without their hosts.

        Missing passwords are generated, not written.

        Args:
            replication_user: Used unless `primacy.toml` names one. If neither does, that account is left out.
            replication_password: Its password if the account exists already; None = primacy creates the account.
            clone_user: Like `replication_user`.
        """
        mysql = {**_MYSQL_DEFAULTS, **self.config.get("mysql", {})}
        managed = split_list(self.config.get("recovery", {}).get("managed_accounts", ()))
        accounts = [
            self._account(prefix, mysql[f"{prefix}user"], mysql[f"{prefix}password_file"], tasks)
            for prefix, tasks in (("reader_", INSTALLED_READER_TASKS), ("", INSTALLED_TASKS))
            if mysql[f"{prefix}user"]
        ]
        for prefix, user, imported_password, tasks in (
            ("replication_", replication_user, replication_password, (Task.REPLICATE,)),
            ("clone_", clone_user, None, (Task.DONATE,)),
        ):
            file = mysql.get(f"{prefix}password_file", f"{prefix}password")
            if configured := mysql.get(f"{prefix}user"):
                if f"{prefix}password_file" in mysql:
                    password = read_secret(self._path(file))
                    accounts.append(MysqlAccount(prefix, configured, file, password, tasks, configured not in managed))
            elif imported_password is not None:
                accounts.append(MysqlAccount(prefix, user, file, imported_password, tasks, is_imported=True))
            elif user:
                accounts.append(self._account(prefix, user, file, tasks))
        return [replace(account, is_managed=account.user in managed) for account in accounts]

    @property
    def has_operator_passwords(self) -> bool:
        """Whether the operator has supplied recovery's password, and so may have created the accounts by hand."""
        file = {**_MYSQL_DEFAULTS, **self.config.get("mysql", {})}["password_file"]
        return self._path(file).exists() and not self._path("clone_password").exists()

    def _account(self, prefix: str, user: str, file: str, tasks: Sequence[Task]) -> MysqlAccount:
        # The suffix satisfies the password policies of both servers, which require each class of characters. MySQL
        # accepts at most 32 characters in a replication channel.
        password = read_secret(self._path(file)) if self._path(file).exists() else f"{secrets.token_urlsafe(21)}-aZ7"
        return MysqlAccount(prefix, str(user), str(file), password, tasks)

    def prepare_first(
        self,
        node: NodeIdentity,
        seeds: Sequence[str],
        accounts: Sequence[MysqlAccount],
        shared_backend: str = "",
    ) -> None:
        """Write the authority, the passwords, the accounts' SQL and the pending configuration; check the backend."""
        mysql = dict(_MYSQL_DEFAULTS)
        for account in accounts:
            mysql |= {f"{account.prefix}user": account.user, f"{account.prefix}password_file": account.password_file}
        config = self._completed({"mysql": mysql, "discovery": {}}, node, FIRST_MEMBER_ID)
        config["discovery"]["seeds"] = list(seeds)
        if managed := [account.user for account in accounts if account.is_managed]:
            _fill(config, {"recovery": {"managed_accounts": managed}})
        if shared_backend:
            config["consensus"]["shared_backend"] = shared_backend
        self.joined_file.unlink(missing_ok=True)
        if self.own_certificate is None:
            self.keys.signer_key.unlink(missing_ok=True)  # Certificates of an earlier group must not be valid here.
            root = Signer.root_certificate(private_key(self.keys.signer_key), wall_now())
            self._write_certificates(node, root, root)
        for account in reversed(accounts):  # After an interruption, `has_operator_passwords` must not change.
            file = self._path(account.password_file)
            if not file.exists() or read_secret(file) != account.password:
                replace_file(file, f"{account.password}\n".encode(), GROUP_READABLE)
        script = accounts_script([account for account in accounts if not account.is_imported])
        replace_file(self.accounts_file, script.encode())
        self._write_pending(config)
        if config["consensus"].get("shared_backend"):
            self._run_consensus("the shared backend was refused", "--prepare-backend", *seeds)

    def prepare_further(self, node: NodeIdentity, authority: bytes, enrollment: Enrollment) -> None:
        """Write what the group has sent, and the pending configuration."""
        inherited: Config = tomlkit.parse(enrollment.config)
        node_names = inherited.get("tls", {}).get("node_names")
        for name, table in (("", inherited), *inherited.items()):
            for key in _OF_ONE_NODE if isinstance(table, dict) else ():
                if (name, key) != ("mysql", "tls"):
                    table.pop(key, None)
        if node_names:
            inherited["tls"] = {"node_names": list(node_names)}
        if self.own_certificate is None:
            if not enrollment.certificate:
                raise CtlError(
                    f"the group has certificates of another PKI: name those of this node under [tls] in "
                    f"{self.config_file}, then repeat the command",
                    Exit.REFUSED,
                )
            self._write_certificates(node, authority, enrollment.certificate)
        for name, content in enrollment.files.items():
            replace_file(self._path(name), content, GROUP_READABLE)
        self._write_pending(self._completed(inherited, node, self.joining_id()))

    def decrypt_keys(self, passphrase: str) -> list[Path]:
        """Replace the encrypted files of an unpacked backup with the originals, and return those."""
        directories = (self.config_file.parent, self.keys.directory)
        encrypted = sorted({file for directory in directories for file in directory.rglob(f"*{SUFFIX}")})
        if not encrypted:
            raise CtlError(f"{directories[0]} and {directories[1]} have no encrypted key of a backup", Exit.NOT_FOUND)
        contents = [decrypt(file.read_bytes(), passphrase) for file in encrypted]
        for file, content in zip(encrypted, contents, strict=True):
            replace_file(file.with_suffix(""), content, stat.S_IMODE(file.stat().st_mode))
            file.unlink()
        self.config_file.with_name(NOTICE_FILE).unlink(missing_ok=True)
        return [file.with_suffix("") for file in encrypted]

    def read_backup_notice(self) -> list[str]:
        """Return the lines in which an unpacked backup says what it lacks without its passphrase."""
        file = self.config_file.with_name(NOTICE_FILE)
        return file.read_text(encoding="utf-8").splitlines() if file.exists() else []

    def create_authority(self) -> None:
        """Give a node without keys a new root, and a certificate with the names of its former one."""
        if self.own_certificate is not None:
            raise CtlError(f"{self.own_certificate} is from another PKI: get a new one from there", Exit.REFUSED)
        if self.keys.signer_key.exists():
            raise CtlError(f"this node has its keys; to give them up, delete {self.keys.signer_key}", Exit.REFUSED)
        name, *hosts = names_in(x509.load_pem_x509_certificate(self.keys.certificate.read_bytes()))
        key, now = new_key(), wall_now()
        root, node_key = Signer.root_certificate(key, now), new_key()
        signer = Signer(key, x509.load_pem_x509_certificates(root))
        names = (name, *(host for host in hosts if host != _NODE.uri))
        replace_file(self.keys.authority, root)
        replace_file(self.keys.signer_certificate, root)
        replace_file(self.keys.key, key_pem(node_key))
        replace_file(self.keys.certificate, signer.sign(name, node_key.public_key(), now, NODE_LIFETIME, names, _NODE))
        replace_file(self.keys.signer_key, key_pem(key))  # Last, so that an interrupted command can be repeated.

    def create_store(self) -> None:
        """Create the store of a new group from the pending configuration; an existing one is only opened."""
        self._run_consensus("the store was not created", "--create-store")

    def _run_consensus(self, failure: str, *arguments: str) -> None:
        variables = {CONFIG_VARIABLE: str(self.pending_file), "PRIMACY_CONSENSUS_MEMBER_ID": "0"}
        done = run_program("services.consensus", arguments, capture=True, environment=variables, home=self.data_dir)
        if done.returncode:
            raise CtlError(f"{failure}; correct this, then repeat the command", Exit.REFUSED)

    def activate(self) -> None:
        """Put the pending configuration in force."""
        replace_file(self.config_file, self.pending_file.read_bytes(), GROUP_READABLE)
        self.pending_file.unlink()

    def _completed(self, defaults: Config, node: NodeIdentity, member_id: int) -> Config:
        """Return the configuration of a node; what the operator has written has priority over the defaults."""
        own = {"node": node.name, "site": node.site, "address": node.address_text}
        if self.data_dir != DATA_DIR:
            own["data_dir"] = str(self.data_dir)
        for key, value in {**own, "data_dir": self.data_dir}.items():
            other = self.drop_ins.get(key, value)
            if (self._path(other) if key == "data_dir" else other) != value:
                directory = self._path(DROP_IN_DIRECTORY)
                raise CtlError(f"a file in {directory} sets {key} = {other}, not {value}", Exit.REFUSED)
        _remove_keys(defaults, self.drop_ins)
        config: Config = tomlkit.parse(tomlkit.dumps(self.written or {**own, **defaults}))
        config.update(own)
        keys = self.keys
        tls = {"cert_file": str(keys.certificate), "key_file": str(keys.key), "ca_file": str(keys.authority)}
        for more in (defaults, {"tls": tls, "consensus": {}}):
            _fill(config, more)
        config["consensus"]["member_id"] = member_id
        return config

    def _write_certificates(self, node: NodeIdentity, authority: bytes, signer: bytes) -> None:
        replace_file(self.keys.authority, authority)
        replace_file(self.keys.signer_certificate, signer)
        self.keys.key.unlink(missing_ok=True)  # A node always accepts its own key, so it must not be an old one.
        self.keys.issue(node.name, (node.address.host, *node.hosts), wall_now())

    def _write_pending(self, config: Config) -> None:
        replace_file(self.pending_file, tomlkit.dumps(config).encode(), GROUP_READABLE)
        if problems := mistakes({**os.environ, CONFIG_VARIABLE: str(self.pending_file)}):
            advice = f"correct this in {self.config_file}, or add the missing files; then repeat the command"
            raise CtlError("\n".join((*map(str, problems), advice)), Exit.REFUSED)
        config = self._with_drop_ins(config)
        certificate = self._path(config["tls"]["cert_file"])
        names = names_in(x509.load_pem_x509_certificate(certificate.read_bytes()))
        hosts = {NodeAddress.parse(config["address"]).host.lower(), "127.0.0.1"} - set(map(str.lower, names))
        if missing := hosts | {config["node"]} - set(names):
            raise CtlError(f"{certificate} is not valid for {', '.join(sorted(missing))}", Exit.REFUSED)
        patterns = split_list(config["tls"].get("node_names", ()))
        if _NODE.uri not in names and not any(fnmatchcase(name, one) for name in names for one in patterns):
            raise CtlError(
                f"{certificate} does not have the role node: add the alternative name URI:{_NODE.uri} to "
                "it, or list its name in tls.node_names on all nodes",
                Exit.REFUSED,
            )

    def _with_drop_ins(self, config: Config) -> Config:
        return merge_tables(tomllib.loads(tomlkit.dumps(config)), self.drop_ins)

    def _path(self, name: str | Path) -> Path:
        return resolve_path(name, self.config_file.parent)


def _read(file: Path) -> Config:
    try:
        return tomlkit.parse(read_text(file))
    except TOMLKitError as error:
        raise CtlError(f"{file}: {error}", Exit.USAGE) from None


def _member_id(config: Config) -> int:
    return int(config.get("consensus", {}).get("member_id", 0))


def _fill(table: Config, defaults: Mapping[str, Any]) -> None:
    """Add the keys that a table and its subtables lack."""
    for key, default in defaults.items():
        if key not in table:
            table[key] = default
        elif isinstance(default, dict) and isinstance(table[key], dict):
            _fill(table[key], default)


def _remove_keys(table: Config, other: Mapping[str, Any]) -> None:
    """Remove the values that `other` replaces from a table and its subtables. Lists may be joined, so they stay."""
    for key, value in other.items():
        if isinstance(value, dict) and isinstance(table.get(key), dict):
            _remove_keys(table[key], value)
        elif not isinstance(value, list):
            table.pop(key, None)
