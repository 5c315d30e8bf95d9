"""What a failed call means for a script and for a person."""

import grpc
import pytest

from services.ctl.call_failure import describe, exit_code_of
from services.ctl.failure import EXIT_CODES, Exit
from services.shared.runtime.rpc.status import RemoteError


@pytest.mark.parametrize(
    ("code", "exit_code"),
    [
        (grpc.StatusCode.INVALID_ARGUMENT, 2),
        (grpc.StatusCode.NOT_FOUND, 3),
        (grpc.StatusCode.FAILED_PRECONDITION, 1),
        (grpc.StatusCode.ABORTED, 1),
        (grpc.StatusCode.PERMISSION_DENIED, 1),
        (grpc.StatusCode.UNAVAILABLE, 4),
        (grpc.StatusCode.DEADLINE_EXCEEDED, 4),
        (grpc.StatusCode.RESOURCE_EXHAUSTED, 4),
        (grpc.StatusCode.UNIMPLEMENTED, 4),
        (grpc.StatusCode.INTERNAL, 70),
        (grpc.StatusCode.UNKNOWN, 70),
        (grpc.StatusCode.DATA_LOSS, 70),
    ],
)
def test_exit_code_tells_what_kind_of_failure(code: grpc.StatusCode, exit_code: int) -> None:
    assert exit_code_of(code) == exit_code


@pytest.mark.parametrize("code", list(grpc.StatusCode))
def test_no_failure_exits_as_success(code: grpc.StatusCode) -> None:
    assert exit_code_of(code) is not Exit.OK


def test_refusal_says_who_what_and_what_next() -> None:
    refusal = RemoteError(grpc.StatusCode.NOT_FOUND, "CLUSTER_UNKNOWN", "unknown cluster x", {})

    error = describe("discovery at h:1", refusal)

    assert str(error) == "discovery at h:1: unknown cluster x; `primacy topology` lists the clusters"
    assert error.exit_code is Exit.NOT_FOUND


@pytest.mark.parametrize(
    ("host", "config_file", "advice"),
    [
        pytest.param("127.0.0.1", "", "start a node with `primacy up`", id="nothing-installed"),
        pytest.param("127.0.0.1", "/etc/primacy/primacy.toml", "check that node (", id="on-an-installed-node"),
        pytest.param("db-b", "", "check that node (", id="another-host"),
    ],
)
def test_silence_is_told_without_the_library_s_words(
    monkeypatch: pytest.MonkeyPatch, host: str, config_file: str, advice: str
) -> None:
    monkeypatch.setenv("PRIMACY_CONFIG", config_file)
    failure = RemoteError(grpc.StatusCode.UNAVAILABLE, "", "failed to connect to all addresses; last error: ...", {})

    error = describe(f"recovery at {host}:1", failure)

    assert str(error).startswith(f"recovery at {host}:1: does not respond; {advice}")


@pytest.mark.parametrize("words", ["ipv4:127.0.0.1:1: Socket closed", "Tls handshake failed (TSI_PROTOCOL_FAILURE)"])
def test_who_speaks_tls_alone_is_told_so(words: str) -> None:
    error = describe("recovery at h:1", RemoteError(grpc.StatusCode.UNAVAILABLE, "", f"last error: {words}", {}))
    assert "PRIMACY_CTL_TLS_CERT_FILE" in str(error)
    assert error.exit_code is Exit.UNAVAILABLE


def test_all_exit_codes_are_documented() -> None:
    for code in Exit:
        assert f"{int(code)} " in EXIT_CODES
