"""Converts the parts of a cluster's record to and from proto messages. Pure.

Import this module before calling `mapping` for a type that contains one of these parts.
"""

from functools import partial

from primacy.consensus.v1 import cluster_pb2, journal_pb2, primary_pb2

from services.shared.group.record import Closure, Drain, EffectKind, ForgottenMember, Pause, ServerEffect
from services.shared.mapping import convert_with, enum_mapping, mapping

pause_to_proto, pause_from_proto = mapping(Pause, cluster_pb2.Pause, names={"end_ms": "end_time"})
closure_to_proto, closure_from_proto = mapping(Closure, cluster_pb2.Closure, names={"begin_ms": "begin_time"})
effect_kind_to_proto = enum_mapping(EffectKind, cluster_pb2.ServerEffect.Kind.DESCRIPTOR)[0]
effect_from_proto = mapping(ServerEffect, cluster_pb2.ServerEffect, names={"write_ms": "write_time"})[1]
forgotten_from_proto = mapping(ForgottenMember, journal_pb2.ForgottenMember, names={"forget_ms": "forget_time"})[1]
drain_to_proto, _drain_from_proto = mapping(
    Drain, primary_pb2.Drain, names={"end_ms": "end_time", "length_ms": ""}, without=("remaining",)
)
convert_with(Drain, drain_to_proto, partial(_drain_from_proto, length_ms=0))
