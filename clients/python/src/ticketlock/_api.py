"""The messages and calls of the server. They are created from a description of its API, because generated code would require certain
versions of protobuf."""

from __future__ import annotations

from importlib import resources
from typing import Any, NamedTuple

from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.unknown_fields import UnknownFieldSet

PACKAGE = "ticketlock.v1"
_description = resources.files("ticketlock").joinpath("descriptors.bin").read_bytes()
# A pool of its own does not conflict with stubs that the application has generated itself.
_pool = DescriptorPool()
for _file in FileDescriptorSet.FromString(_description).file:
    _pool.Add(_file)


def _message(name: str) -> Any:
    return GetMessageClass(_pool.FindMessageTypeByName(name))


Duration = _message("google.protobuf.Duration")
LockRequest = _message(f"{PACKAGE}.LockRequest")
UnlockRequest = _message(f"{PACKAGE}.UnlockRequest")
GetLockRequest = _message(f"{PACKAGE}.GetLockRequest")
GetServerInfoRequest = _message(f"{PACKAGE}.GetServerInfoRequest")
RenewRequest = _message(f"{PACKAGE}.RenewRequest")
RenewItem = _message(f"{PACKAGE}.RenewItem")
Outcome = _message(f"{PACKAGE}.Outcome")
Hello = _message(f"{PACKAGE}.Hello")
SessionRequest = _message(f"{PACKAGE}.SessionRequest")


def enum_number(enum: str, name: str) -> int:
    """Returns the number of an enum value."""
    return int(_pool.FindEnumTypeByName(f"{PACKAGE}.{enum}").values_by_name[name].number)


RELEASED = enum_number("UnlockResult", "UNLOCK_RESULT_RELEASED")
ALREADY_RELEASED = enum_number("UnlockResult", "UNLOCK_RESULT_ALREADY_RELEASED")
RELEASED_BY_OTHER = enum_number("ReleasedBy", "RELEASED_BY_OTHER")
RENEWED = enum_number("RenewStatus", "RENEW_STATUS_RENEWED")
INVALID_TTL = enum_number("RenewStatus", "RENEW_STATUS_INVALID_TTL")
ATTACH_ONLY = enum_number("AttachMode", "ATTACH_MODE_ONLY")
OUTCOME_SUCCESS = enum_number("OutcomeStatus", "OUTCOME_STATUS_SUCCESS")


def reason(enum: str, number: int) -> str:
    """Returns the name of a reason without the prefix of its enum, such as `WAIT_TIMEOUT`."""
    return enum_name(enum, number).split("_REASON_", 1)[-1]


def enum_name(enum: str, number: int) -> str:
    """Returns the name of an enum value. A newer server may send unknown numbers."""
    value = _pool.FindEnumTypeByName(f"{PACKAGE}.{enum}").values_by_number.get(number)
    return value.name if value else f"{enum}_{number}"


def duration(seconds: float | None) -> Any:
    return None if seconds is None else Duration(seconds=int(seconds), nanos=int((seconds - int(seconds)) * 1e9))


def seconds(duration: Any) -> float:
    return float(duration.seconds + duration.nanos / 1e9)


def method(name: str) -> tuple[str, Any]:
    """Returns the path of a call of the lock service, and the type of its responses."""
    service = _pool.FindServiceByName(f"{PACKAGE}.LockService")
    return f"/{service.full_name}/{name}", GetMessageClass(service.methods_by_name[name].output_type)


class ErrorDetails(NamedTuple):
    """The content of the `google.rpc.ErrorInfo` and `RetryInfo` of an error."""

    reason: str
    metadata: dict[str, str]
    retry_after: float | None


def error_details(status: bytes) -> ErrorDetails | None:
    """Reads a `google.rpc.Status` if it comes from a Ticketlock server."""

    def fields(message: bytes, number: int) -> list[bytes]:
        return [field.data for field in UnknownFieldSet(Empty.FromString(message)) if field.field_number == number]

    def text(message: bytes, number: int) -> str:
        return b"".join(fields(message, number)).decode()

    # The numbers are those of `Status.details`, `Any.type_url` and `Any.value`.
    details = {text(it, 1).rpartition("/")[2]: value for it in fields(status, 3) for value in fields(it, 2)}
    # `ErrorInfo` has the fields reason, domain and metadata. The only field of `RetryInfo` is the delay.
    info, delays = details.get("google.rpc.ErrorInfo", b""), fields(details.get("google.rpc.RetryInfo", b""), 1)
    if text(info, 2) != "ticketlock":
        return None
    metadata = {text(entry, 1): text(entry, 2) for entry in fields(info, 3)}
    return ErrorDetails(text(info, 1), metadata, seconds(Duration.FromString(delays[0])) if delays else None)
