"""Describes all methods in an OpenAPI document, from the descriptors and the comments of the contracts."""

import json
from collections.abc import Mapping
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor

from services.gateway.rpc import Method
from services.shared.runtime.rpc.contract import contract_comments

_TEXT: Final[dict[str, Any]] = {"type": "string"}
_WELL_KNOWN: Final[Mapping[str, dict[str, Any]]] = {
    "google.protobuf.Timestamp": {"type": "string", "format": "date-time"},
    "google.protobuf.Duration": {"type": "string", "examples": ["1.500s"]},
    "google.protobuf.FieldMask": _TEXT,
    "google.protobuf.Struct": {"type": "object"},
    "google.protobuf.Any": {"type": "object"},
}
_SCALARS: Final[Mapping[int, dict[str, Any]]] = {
    FieldDescriptor.CPPTYPE_BOOL: {"type": "boolean"},
    FieldDescriptor.CPPTYPE_INT32: {"type": "integer", "format": "int32"},
    FieldDescriptor.CPPTYPE_UINT32: {"type": "integer", "format": "int64", "minimum": 0},
    FieldDescriptor.CPPTYPE_INT64: {"type": "string", "format": "int64"},
    FieldDescriptor.CPPTYPE_UINT64: {"type": "string", "format": "uint64"},
    FieldDescriptor.CPPTYPE_DOUBLE: {"type": "number"},
    FieldDescriptor.CPPTYPE_FLOAT: {"type": "number"},
}
"""JSON has no whole numbers of 64 bits: they are texts."""


def document(methods: Mapping[str, Method]) -> bytes:
    comments = contract_comments()
    schemas: dict[str, Any] = {"Error": _ERROR}
    paths = {}
    for path, method in methods.items():
        for kind in (method.request.DESCRIPTOR, method.response.DESCRIPTOR):
            _add(schemas, kind, comments)
        paths[path] = {"post": _operation(method, comments)}
    content = {
        "openapi": "3.1.0",
        "info": {"title": "primacy", "version": "1", "description": "Every method of every service, at each node."},
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}, "certificate": {"type": "mutualTLS"}},
        },
    }
    return json.dumps(content, ensure_ascii=False).encode()


def _operation(method: Method, comments: Mapping[str, str]) -> dict[str, Any]:
    service, _, name = method.path.lstrip("/").rpartition("/")
    comment = comments.get(f"{service}.{name}", "")
    response = _reference(method.response.DESCRIPTOR)
    media = "application/x-ndjson" if method.streams else "application/json"
    return {
        "operationId": f"{service.rpartition('.')[2]}_{name}",
        "tags": [service],
        "summary": comment.partition(". ")[0],
        "description": f"{comment} Needs the role {method.role.word}.{' One line for each message.' * method.streams}",
        "requestBody": {"content": {"application/json": {"schema": _reference(method.request.DESCRIPTOR)}}},
        "responses": {
            "200": {"description": "The response.", "content": {media: {"schema": response}}},
            "default": {
                "description": "The call was refused, or failed.",
                "content": {"application/json": {"schema": {"$ref": "#/components/schemas/Error"}}},
            },
        },
    }


_ERROR: Final = {
    "type": "object",
    "properties": {
        "code": {"type": "string", "description": "gRPC status in lower case, such as not_found."},
        "message": {"type": "string", "description": "For people."},
        "details": {
            "type": "array",
            "description": "One is a google.rpc.ErrorInfo, whose reason programs can rely on.",
            "items": {
                "type": "object",
                "properties": {"type": _TEXT, "value": _TEXT, "debug": {"type": "object"}},
            },
        },
    },
}


def _reference(kind: Any) -> dict[str, Any]:
    return _WELL_KNOWN.get(kind.full_name) or {"$ref": f"#/components/schemas/{kind.full_name}"}


def _add(schemas: dict[str, Any], kind: Any, comments: Mapping[str, str]) -> None:
    if kind.full_name in schemas or kind.full_name in _WELL_KNOWN:
        return
    properties: dict[str, Any] = {}
    schemas[kind.full_name] = {
        "type": "object",
        "description": comments.get(kind.full_name, ""),
        "properties": properties,
        "additionalProperties": False,
    }
    for field in kind.fields:
        comment = comments.get(f"{kind.full_name}.{field.name}", "")
        properties[field.json_name] = {
            **_field(schemas, field, comments),
            **({"description": comment} if comment else {}),
        }


def _field(schemas: dict[str, Any], field: Any, comments: Mapping[str, str]) -> dict[str, Any]:
    message = field.message_type
    if message is not None and message.GetOptions().map_entry:
        return {"type": "object", "additionalProperties": _single(schemas, message.fields_by_name["value"], comments)}
    single = _single(schemas, field, comments)
    return {"type": "array", "items": single} if field.is_repeated else single


def _single(schemas: dict[str, Any], field: Any, comments: Mapping[str, str]) -> dict[str, Any]:
    if field.message_type is not None:
        _add(schemas, field.message_type, comments)
        return _reference(field.message_type)
    if field.enum_type is not None:
        descriptions = [
            f"{enum_value.name}: {comments.get(f'{field.enum_type.full_name}.{enum_value.name}', '')}"
            for enum_value in _values(field)
        ]
        schemas[field.enum_type.full_name] = {
            "type": "string",
            "enum": [enum_value.name for enum_value in _values(field)],
            "description": "\n".join(descriptions),
        }
        return _reference(field.enum_type)
    if field.type == FieldDescriptor.TYPE_BYTES:
        return {"type": "string", "format": "byte"}
    return dict(_SCALARS.get(field.cpp_type, _TEXT))


def _values(field: Any) -> list[Any]:
    return list(field.enum_type.values)
