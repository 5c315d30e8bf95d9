"""Values as people type them, and files as they save them, give the clean result or a message with the cause."""

import datetime
import re
import shlex
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from primacy.analysis.v1 import analysis_pb2

from services.agent.settings import read_settings as read_agent_settings
from services.ctl.__main__ import run
from services.ctl.client_settings import read_client_settings
from services.ctl.encrypted_keys import decrypt, encryptor, read_passphrase
from services.ctl.node_files import NodeFiles
from services.ctl.orchestrator_file import translate
from services.ctl.text import plain
from services.ctl.views.plan import apply_hint
from services.discovery.assemble import classifiers, filters
from services.discovery.settings import DiscoverySettings
from services.recovery.core.model.servers.option_files import advise_rolling_restart
from services.recovery.settings import RecoverySettings
from services.shared.runtime.config.configuration import read_settings
from services.shared.runtime.config.settings import load_settings
from services.shared.runtime.config.values import read_secret
from services.shared.runtime.rpc.grpc_client import read_pem
from services.shared.runtime.security.certificates import Signer, new_key
from services.shared.runtime.security.enrollment import Invitation
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from tests.unit.ctl.config_files import checked, written

BOM = "\ufeff"
ROOT_PEM = Signer.root_certificate(new_key(), datetime.datetime(2027, 1, 1, tzinfo=datetime.UTC))


def discovery(directory: Path, text: str) -> DiscoverySettings:
    return read_settings(DiscoverySettings, written(directory, f"[discovery]\n{text}"))


@pytest.mark.parametrize(
    "seeds", ['["db1:3306, db2:3306"]', '["db1", "DB2"]', '"db1,db2,"', '[" db1.:3306 ", "db2:3306\\n"]']
)
def test_seeds_that_pass_the_check_also_start(seeds: str, tmp_path: Path) -> None:
    assert discovery(tmp_path, f"seeds = {seeds}").seed_keys == {InstanceKey("db1", 3306), InstanceKey("db2", 3306)}


@pytest.mark.parametrize("seed", ["db1:3306 db2:3306", "db1:0", "tcp://db1:3306", "db1:3306;db2:3306"])
def test_seed_that_would_not_start_fails_the_check(seed: str, tmp_path: Path, capsys) -> None:
    (mistake,) = checked(tmp_path, f'discovery.seeds = ["{seed}"]', capsys)
    assert "discovery.seeds" in mistake


def is_admitted(entry: str, host: str, directory: Path) -> bool:
    allowed = filters(discovery(directory, f'allow_instances = ["{entry}"]'), None)
    return not allowed.why_report_ignored(InstanceKey(host, 3306), Instance(InstanceKey("primary", 3306)))


@pytest.mark.parametrize(
    "entry", ["10.1.0.5/16", "10.1.%", "10.1.*.*", "10.1.0.0/255.255.0.0", "10.9.0.1, 10.1.0.0/16"]
)
def test_network_admits_its_addresses_and_no_name(entry: str, tmp_path: Path) -> None:
    hosts = ("10.1.7.7", "10.2.7.7", "10.1.example.org")
    assert [is_admitted(entry, host, tmp_path) for host in hosts] == [True, False, False]


@pytest.mark.parametrize("entry", ["*.DB.example.org", "%.db.example.org", "a.db.example.org."])
def test_pattern_admits_its_names(entry: str, tmp_path: Path) -> None:
    assert [is_admitted(entry, host, tmp_path) for host in ("a.db.example.org", "a.example.org")] == [True, False]


@pytest.mark.parametrize(
    "entry", ["10.1.0.0/33", "10.1", "10.1.0.300", "db1:3306", "^db[0-9]+$", ".example.org", "a b"]
)
def test_entry_that_admits_nothing_is_a_mistake(entry: str, tmp_path: Path, capsys) -> None:
    (mistake,) = checked(tmp_path, f'discovery.allow_instances = ["{entry}"]', capsys)
    assert "allow_instances" in mistake
    assert entry in mistake


@pytest.mark.parametrize("pattern", ["DB2", "db9:3306,db2:3306", "^db2$", "^db[[:digit:]]{1,2}:"])
def test_ignored_instances_are_matched_like_all_hosts(pattern: str, tmp_path: Path) -> None:
    ignored = filters(discovery(tmp_path, f'ignore_instances = ["{pattern}"]'), None)
    assert [bool(ignored.why_ignored(InstanceKey(host, 3306))) for host in ("db2", "web")] == [True, False]


def test_accounts_ignore_case_only_on_request(tmp_path: Path) -> None:
    patterns = filters(discovery(tmp_path, 'ignore_accounts = "^cdc, ^(?i)cdc"'), None).accounts
    assert [bool(re.search(pattern, "CDC")) for pattern in patterns] == [False, True]


def test_host_pattern_ignores_case(tmp_path: Path) -> None:
    labels = classifiers(discovery(tmp_path, "host_pattern = '^DB[0-9]-(?P<data_center>[[:alpha:]]+)'"))
    assert labels.match_host_pattern(InstanceKey("db1-east", 3306)).data_center == "east"


def test_commas_separate_the_lists_of_recovery(tmp_path: Path) -> None:
    text = '[recovery]\nproxysql_servers = ["p1:6032, p2:6032"]\nproxysql_hostgroups = "shop=10/20, blog=30"'
    settings = read_settings(RecoverySettings, written(tmp_path, text))
    assert settings.proxysql_servers == ("p1:6032", "p2:6032")
    assert [hostgroups.cluster for hostgroups in settings.proxysql_hostgroups] == ["shop", "blog"]


@pytest.mark.parametrize(
    "url", ["mysql://admin:hunter2@p1:6032", "admin:hunter2,x@p1", "mysql://p1:6032?password=hunter2"]
)
@pytest.mark.parametrize("command", ["check", "show"])
def test_password_in_an_endpoint_is_refused_and_not_repeated(url: str, command: str, tmp_path: Path, capsys) -> None:
    file = written(tmp_path, f'recovery.proxysql_servers = ["{url}"]')["PRIMACY_CONFIG"]
    assert run(["node", "config", command, file]) == 1
    printed = "".join(capsys.readouterr())
    assert "proxysql_servers" in printed
    assert "hunter2" not in printed


@pytest.mark.parametrize("token", ["primacy_abc\n", "primacy_abc\r\n", f"{BOM}primacy_abc", " primacy_abc \n"])
def test_token_is_sent_without_what_surrounds_it(token: str, tmp_path: Path) -> None:
    (tmp_path / "token").write_bytes(token.encode())
    for variable in ({"PRIMACY_CTL_TOKEN": token}, {"PRIMACY_CTL_TOKEN_FILE": str(tmp_path / "token")}):
        settings = read_client_settings({"PRIMACY_CONFIG": "", **variable})
        assert settings.token_for("127.0.0.1:1") == "primacy_abc"


@pytest.mark.parametrize("token", ["hunter2\nmore", "hunter2…"])
def test_token_that_cannot_be_sent_is_named(token: str, capsys) -> None:
    with pytest.raises(SystemExit):
        read_client_settings({"PRIMACY_CONFIG": "", "PRIMACY_CTL_TOKEN": token})
    message = capsys.readouterr().err
    assert message.startswith("PRIMACY_CTL_TOKEN: ")
    assert "hunter2" not in message


def test_byte_order_mark_is_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def saved(name: str, text: str) -> Path:
        (tmp_path / name).write_bytes((BOM + text.replace("\n", "\r\n")).encode())
        return tmp_path / name

    monkeypatch.setenv("PRIMACY_CONFIG", str(file := saved("primacy.toml", 'site = "east"\n')))
    assert read_settings(DiscoverySettings, {"PRIMACY_CONFIG": str(file)}).site == "east"
    assert NodeFiles.of(None).config["site"] == "east"
    assert read_secret(saved("password", "hunter2\n")) == "hunter2"
    assert read_pem(saved("ca.pem", ROOT_PEM.decode())).startswith(b"-----BEGIN")
    agent = 'nodes = ["a, b"]\nservers = [{port = 3306}]\ntls = {ca_file = "a", key_file = "b", cert_file = "c"}\n'
    assert read_agent_settings(saved("agent.toml", agent)).node_endpoints == ["a:14053", "b:14053"]
    invitation = Invitation("join", bytes(32))
    assert Invitation.parse(f"{BOM}{invitation.token}\r\n") == invitation


def test_backup_opens_whose_passphrase_began_with_a_byte_order_mark(tmp_path: Path) -> None:
    passphrase = f"{BOM}correct horse battery staple"
    (tmp_path / "passphrase").write_bytes(passphrase.encode())
    assert decrypt(encryptor(passphrase)(b"key"), read_passphrase(tmp_path / "passphrase")) == b"key"


@pytest.mark.parametrize(
    ("key", "content", "cause"),
    [
        pytest.param("password_file", "hunter2".encode("utf-16"), "UTF-8", id="UTF-16"),
        pytest.param("password_file", "hunter2".encode("utf-16-le"), "UTF-8", id="UTF-16 without a mark"),
        pytest.param("password_file", "hünter2".encode("cp1252"), "UTF-8", id="Windows-1252"),
        pytest.param(
            "tls_ca_file", x509.load_pem_x509_certificate(ROOT_PEM).public_bytes(Encoding.DER), "PEM", id="DER"
        ),
        pytest.param("tls_ca_file", ROOT_PEM[:200], "PEM", id="half a certificate"),
        pytest.param("server_key_file", ROOT_PEM, "PEM", id="a certificate for a key"),
    ],
)
def test_check_and_start_name_the_file_and_the_setting(key: str, content: bytes, cause: str, tmp_path, capsys) -> None:
    (tmp_path / "saved").write_bytes(content)
    (mistake,) = checked(tmp_path, f'[mysql]\n{key} = "saved"', capsys)
    assert re.fullmatch(f"primacy.toml:2: mysql.{key}: .*saved.*{cause}.*", mistake)
    with pytest.raises(SystemExit):
        load_settings(DiscoverySettings, {"PRIMACY_CONFIG": str(tmp_path / "primacy.toml")})
    assert capsys.readouterr().err.replace(f"{tmp_path}/", "") == f"{mistake}\n"


def test_configuration_in_utf_16_is_named(tmp_path: Path, capsys) -> None:
    (tmp_path / "primacy.toml").write_text('site = "east"', encoding="utf-16")
    assert run(["node", "config", "check", str(tmp_path / "primacy.toml")]) == 1
    assert re.search(r"primacy.toml: .*save it as UTF-8", "".join(capsys.readouterr()))


@pytest.mark.parametrize("name", ["my shop", "ann's", "a;b", "$HOME"])
def test_printed_commands_keep_the_name_of_a_cluster_in_one_word(name: str) -> None:
    report = analysis_pb2.PreflightResponse()
    report.advice.add()
    report.fixes.get_or_create("db1:3306")
    (hint,) = apply_hint(report, name)
    assert plain(hint).endswith(f"preflight {shlex.quote(name)} --apply")
    assert f"roll {shlex.quote(name)} --" in advise_rolling_restart(name).text


def haproxy(*names: str) -> int:
    return run(["router", "haproxy", "--gateway", "a:14056,b:14056", "--listen", "*:3306", *names])


@pytest.mark.parametrize(
    "names",
    [("shop", "shop_read"), ("shop_read", "shop"), ("a b", "a_b", "a_b_"), ("a", "a_primary"), ("primacy_gateways",)],
)
def test_sections_of_haproxy_have_distinct_names(names: tuple[str, ...], capsys) -> None:
    assert haproxy(*names) == 0
    sections = re.findall(r"(?m)^(?:frontend|backend|listen) (\S+)", capsys.readouterr().out)
    assert len(set(sections)) == len(sections) == 4 * len(names) + 1


def test_cluster_is_routed_only_once(capsys) -> None:
    assert haproxy("shop", "shop") == 2
    assert "shop" in capsys.readouterr().err


@pytest.mark.parametrize(
    "pattern", [r"[.]([[:alnum:]]+)[.]", r"(?i)^DB\d[.]([^[:punct:]]+)", r"\Q1.\E(\w+)\Q.org\E\z", r"[.](?P<dc>\w+)[.]"]
)
def test_imported_pattern_has_the_meaning_that_it_has_in_go(pattern: str, tmp_path: Path) -> None:
    settings = read_settings(DiscoverySettings, written(tmp_path, translate({"DataCenterPattern": pattern}).toml))
    assert classifiers(settings).match_host_pattern(InstanceKey("db1.east2.org", 3306)).data_center == "east2"


@pytest.mark.parametrize(
    ("old", "options"),
    [
        ({"DetachLostReplicasAfterMasterFailover": False}, "--detach-lost-replicas"),
        ({"DetachLostSlavesAfterMasterFailover": False}, "--no-detach-lost-replicas"),
        ({"RecoveryPeriodBlockMinutes": 5}, ""),
        ({"RecoveryPeriodBlockMinutes": 5, "RecoveryPeriodBlockSeconds": 0}, "--block-period 5m"),
        ({"RecoveryPeriodBlockMinutes": 0, "RecoveryPeriodBlockSeconds": 0}, "--block-period 1s"),
        ({"RecoveryPeriodBlockSeconds": 0}, ""),
    ],
)
def test_absent_keys_have_the_defaults_of_orchestrator(old: dict[str, object], options: str) -> None:
    (command,) = translate(old).commands
    assert command.partition("--mode advise")[2].partition("--reason")[0].strip() == options
