"""The command line tools other people call our services with, behind one face."""

import asyncio
import base64
import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Protocol

from google.protobuf import json_format, symbol_database
from google.rpc import error_details_pb2

from lab import conda

ROOT: Final = Path(__file__).parents[2]
_CODES: Final = {3: "invalid_argument", 5: "not_found", 9: "failed_precondition"}

Messages = tuple[dict[str, Any], ...]

assert error_details_pb2.DESCRIPTOR.package == "google.rpc"  # Registers the details for `_unpack`.


@dataclass(frozen=True, slots=True)
class Answer:
    """What a call came to.

    Attributes:
        code: `ok`, or the gRPC code in lower case.
        messages: The responses, with the names of the JSON mapping.
        message: What the error says to people.
        details: Error details by type name, with the names of the JSON mapping.
    """

    code: str
    messages: Messages = ()
    message: str = ""
    details: dict[str, dict[str, Any]] = field(default_factory=dict)


class Tool(Protocol):
    """A generic gRPC client."""

    async def services(self, endpoint: str) -> list[str]:
        """Return the services an endpoint offers by reflection."""

    async def call(self, endpoint: str, method: str, request: dict[str, Any], *, headers: Sequence[str] = ()) -> Answer:
        """Call `package.Service/Method`."""

    async def watch(self, endpoint: str, method: str, count: int) -> Messages:
        """Return the first messages of a stream, at least `count`."""


class BufCurl:
    """`buf curl`, with the schema from the repository or, by default, from reflection."""

    def __init__(self, *options: str) -> None:
        self._options = options

    async def services(self, endpoint: str) -> list[str]:
        """Return the services an endpoint offers by reflection."""
        code, out, err = await run(*self._command(), "--list-services", f"http://{endpoint}")
        assert code == 0, err
        return out.split()

    async def call(self, endpoint: str, method: str, request: dict[str, Any], *, headers: Sequence[str] = ()) -> Answer:
        """Call a method; what it prints on standard error is the error as JSON."""
        options = [option for header in headers for option in ("--header", header)]
        code, out, err = await run(
            *self._command(), *self._options, *options, "--data", json.dumps(request), f"http://{endpoint}/{method}"
        )
        if code == 0:
            return Answer("ok", documents(out))
        assert code >= 8, err
        error = documents(err[err.index("{") :])[0]
        return Answer(error["code"], documents(out), error.get("message", ""), _unpack(error.get("details", [])))

    async def watch(self, endpoint: str, method: str, count: int) -> Messages:
        """Return the first messages of a stream, at least `count`."""
        command = (*self._command(), *self._options, "--data", "{}", f"http://{endpoint}/{method}")
        return await _first_documents(count, *command)

    @staticmethod
    def _command() -> tuple[str, ...]:
        return (str(ROOT / ".venv/bin/buf"), "curl", "--protocol", "grpc", "--http2-prior-knowledge")


class Grpcurl:
    """`grpcurl`, by reflection."""

    def __init__(self, path: str) -> None:
        self._path = path

    async def services(self, endpoint: str) -> list[str]:
        """Return the services an endpoint offers by reflection."""
        code, out, err = await run(self._path, "-plaintext", endpoint, "list")
        assert code == 0, err
        return out.split()

    async def call(self, endpoint: str, method: str, request: dict[str, Any], *, headers: Sequence[str] = ()) -> Answer:
        """Call a method; what it prints on standard error is the status as JSON."""
        options = [option for header in headers for option in ("-H", header)]
        code, out, err = await run(
            self._path, "-plaintext", "-format-error", *options, "-d", json.dumps(request), endpoint, method
        )
        if code == 0:
            return Answer("ok", documents(out))
        assert code > 64, err
        error = documents(err)[0]
        details = {detail.pop("@type").rpartition("/")[2]: detail for detail in error.get("details", [])}
        return Answer(_CODES[error["code"]], documents(out), error.get("message", ""), details)

    async def watch(self, endpoint: str, method: str, count: int) -> Messages:
        """Return the first messages of a stream, at least `count`."""
        return await _first_documents(count, self._path, "-plaintext", "-d", "{}", endpoint, method)


async def run(*command: str, deadline_s: float = 60.0) -> tuple[int, str, str]:
    """Run a program from the root of the repository; return its exit code, output and errors."""
    process = await asyncio.create_subprocess_exec(
        *command, cwd=ROOT, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(deadline_s):
            out, err = await process.communicate()
    except TimeoutError:
        process.kill()
        await process.wait()
        raise AssertionError(f"{command} did not end within {deadline_s} s") from None
    assert process.returncode is not None
    return process.returncode, out.decode(), err.decode()


async def _first_documents(count: int, *command: str, deadline_s: float = 60.0) -> Messages:
    """Run a program until it has printed this many JSON objects, and return those that it has printed."""
    process = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=asyncio.subprocess.PIPE)
    assert process.stdout is not None
    output = b""
    try:
        async with asyncio.timeout(deadline_s):
            while part := await process.stdout.read(1 << 16):
                output += part
                with suppress(ValueError):  # The last object is not complete yet.
                    if len(printed := documents(output.decode())) >= count:
                        return printed
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.communicate()
    raise AssertionError(f"{command} has ended after {output!r}")


def documents(text: str) -> Messages:
    """Return the JSON objects that follow one another in a text, names as in the JSON mapping."""
    decoder = json.JSONDecoder()
    found: list[dict[str, Any]] = []
    rest = text.strip()
    while rest:
        value, end = decoder.raw_decode(rest)
        found.append(_camel(value))
        rest = rest[end:].strip()
    return tuple(found)


def _camel(value: Any) -> Any:
    """Return the value with `snake_case` names as `camelCase`; some versions of grpcurl print the former."""
    if isinstance(value, dict):
        return {_camel_word(name): _camel(each) for name, each in value.items()}
    return [_camel(each) for each in value] if isinstance(value, list) else value


def _camel_word(name: str) -> str:
    first, *rest = name.split("_")
    return first + "".join(word.capitalize() for word in rest)


def _unpack(details: list[dict[str, Any]]) -> dict[str, dict[str, Any]]:
    unpacked = {}
    for detail in details:
        message = symbol_database.Default().GetSymbol(detail["type"])()
        message.ParseFromString(base64.b64decode(detail["value"] + "=="))
        unpacked[detail["type"]] = json_format.MessageToDict(message)
    return unpacked


def find_grpcurl() -> str:
    """Return the path of grpcurl, installed into the lab's cache if need be."""
    return str(conda.find_program("grpcurl", "grpcurl=1.9"))


def find_protoc() -> str:
    """Return the path of protoc, installed into the lab's cache if need be."""
    return str(conda.find_program("protoc", "libprotobuf=7.35"))
