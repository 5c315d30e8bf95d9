"""What a client does with advice: it finds the requests, and makes their calls."""

from typing import Any

from google.protobuf import descriptor_pool, json_format, message_factory

from services.ctl.client import Call
from services.shared.advice.advice import Option, Request, WaitUntil
from services.shared.runtime.config.nodes import Service


def changes_of(option: Option) -> list[Request]:
    """Return the requests of an option up to a wait for their effect, apart from an export, which changes nothing."""
    changes: list[Request] = []
    for step in option.steps:
        if isinstance(step, WaitUntil) and changes:
            break
        if isinstance(step, Request) and not step.method.endswith("/ExportErrant"):
            changes.append(step)
    return changes


def _method_of(request: Request) -> Any:
    return descriptor_pool.Default().FindMethodByName(request.method.replace("/", "."))


def message_of(request: Request, **common: str) -> Any:
    """Return the message of a request, with those of the common fields that it has."""
    message = json_format.Parse(request.body, message_factory.GetMessageClass(_method_of(request).input_type)())
    for name in common.keys() & message.DESCRIPTOR.fields_by_name.keys():
        setattr(message, name, common[name])
    return message


def call_of(request: Request, **common: str) -> Call[Any]:
    """Return the call of a request, for `Suite.leader`."""
    message, response = message_of(request, **common), message_factory.GetMessageClass(_method_of(request).output_type)

    def make(channel: Any, timeout_s: float) -> Any:
        method = channel.unary_unary(
            f"/{request.method}",
            request_serializer=type(message).SerializeToString,
            response_deserializer=response.FromString,
        )
        return method(message, timeout=timeout_s)

    return Call(Service[request.method.split(".")[1].upper()], make)
