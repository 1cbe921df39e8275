"""Goal: the types that the Python client declares for messages match the API."""

import sys
import typing
import unittest
from collections.abc import Mapping, MutableMapping, MutableSequence, Sequence

from support.paths import ROOT

sys.path.insert(0, str(ROOT / "clients/python/src"))

from google.protobuf.descriptor import FieldDescriptor  # noqa: E402
from ticketlock import _api, _messages  # noqa: E402

SCALARS = {
    FieldDescriptor.TYPE_BOOL: bool,
    FieldDescriptor.TYPE_BYTES: bytes,
    FieldDescriptor.TYPE_ENUM: int,
    FieldDescriptor.TYPE_INT32: int,
    FieldDescriptor.TYPE_INT64: int,
    FieldDescriptor.TYPE_STRING: str,
    FieldDescriptor.TYPE_UINT32: int,
    FieldDescriptor.TYPE_UINT64: int,
}


def allowed_types(field: FieldDescriptor) -> list[object]:
    message = field.message_type
    if message and message.GetOptions().map_entry:
        key = SCALARS[message.fields_by_name["key"].type]
        value = SCALARS[message.fields_by_name["value"].type]
        return [Mapping[key, value], MutableMapping[key, value]]
    item = getattr(_messages, message.name) if message else SCALARS[field.type]
    if field.is_repeated:
        return [Sequence[item], MutableSequence[item], _messages.Repeated[item]]
    return [item]


class MessagesTest(unittest.TestCase):
    def test_each_declared_field_exists_with_its_type(self) -> None:
        protocols = _messages.Message.__subclasses__()
        self.assertIn(_messages.SessionEvent, protocols)
        for protocol in protocols:
            name = protocol.__name__
            is_standard = name in ("Duration", "Timestamp")
            package = "google.protobuf" if is_standard else _api.PACKAGE
            fields = _api._message(f"{package}.{name}").DESCRIPTOR.fields_by_name
            for field, declared in typing.get_type_hints(protocol).items():
                with self.subTest(f"{name}.{field}"):
                    self.assertIn(declared, allowed_types(fields[field]))
