"""Checks a dashboard against the types of grafana-foundation-sdk, which Grafana Labs generates from Grafana's schema.

The `from_json` methods of the SDK ignore unknown fields and accept values of any type. Therefore, this module compares the JSON with
the type annotations of the SDK's classes. The schema does not describe units, the options of transformations, or the queries of variables.
"""

import enum
import functools
import typing
from dataclasses import dataclass
from typing import Any

from grafana_foundation_sdk.models import dashboard, prometheus, stat, table, timeseries

# The schema of a dashboard leaves three fields of a panel to plugins: `options`, `fieldConfig.defaults.custom` and `targets`.
PANEL_OPTIONS = {
    "stat": stat.Options,
    "table": table.Options,
    "timeseries": timeseries.Options,
}
CUSTOM_FIELD_CONFIG = {"table": table.FieldConfig, "timeseries": timeseries.FieldConfig}
# Grafana adds these fields when it exports a dashboard, and reads them in the import dialog. They are not part of the schema.
EXPORT_FIELDS = {"__requires"}


@dataclass(frozen=True)
class Field:
    annotation: Any
    is_required: bool


def find_problems(board: dict[str, Any]) -> list[str]:
    """Finds unknown fields, missing fields and invalid values. Each problem starts with its path in the JSON."""
    model = {name: value for name, value in board.items() if name not in EXPORT_FIELDS}
    return check(model, dashboard.Dashboard, "$", panel_type="")


def check(value: Any, annotation: Any, path: str, panel_type: str) -> list[str]:
    """Checks a value. `panel_type` is the type of the panel that contains it, and is empty outside of panels."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if annotation is object:
        return []
    if origin is typing.Union:
        return check_union(value, arguments, path, panel_type)
    if origin is typing.Literal:
        return check_choice(value, list(arguments), path)
    if isinstance(annotation, enum.EnumMeta):
        return check_choice(value, [member.value for member in annotation], path)
    if not has_json_type(value, annotation):
        return [f"{path}: {value!r} is not of type {annotation.__name__}"]
    if origin is list:
        return [
            line
            for index, item in enumerate(value)
            for line in check(item, arguments[0], f"{path}[{index}]", panel_type)
        ]
    if origin is dict:
        return [
            line
            for name, item in value.items()
            for line in check(item, arguments[1], f"{path}.{name}", panel_type)
        ]
    return (
        check_object(value, annotation, path, panel_type)
        if is_model(annotation)
        else []
    )


def check_union(
    value: Any, alternatives: tuple[Any, ...], path: str, panel_type: str
) -> list[str]:
    """If no alternative matches, returns the problems of the one that is most likely meant."""
    if value is None and type(None) in alternatives:
        return []
    if dashboard.RowPanel in alternatives and isinstance(value, dict):
        alternatives = (
            dashboard.RowPanel if value.get("type") == "row" else dashboard.Panel,
        )
    return min(
        (
            check(value, one, path, panel_type)
            for one in alternatives
            if one is not type(None)
        ),
        key=len,
    )


def check_choice(value: Any, choices: list[Any], path: str) -> list[str]:
    # The types are compared because True == 1.
    is_valid = any(
        type(value) is type(choice) and value == choice for choice in choices
    )
    return [] if is_valid else [f"{path}: {value!r} is not one of {choices}"]


def check_object(
    value: dict[str, Any], model: type, path: str, panel_type: str
) -> list[str]:
    if model is dashboard.Panel:
        panel_type = str(value.get("type"))
        if panel_type not in PANEL_OPTIONS:
            return check_choice(value.get("type"), list(PANEL_OPTIONS), f"{path}.type")
    known = fields(model) | plugin_fields(model, panel_type)
    found = [
        f"{path}.{name}: missing field"
        for name, field in known.items()
        if field.is_required and name not in value
    ]
    for name, item in value.items():
        found += (
            check(item, known[name].annotation, f"{path}.{name}", panel_type)
            if name in known
            else [f"{path}.{name}: unknown field"]
        )
    return found


def plugin_fields(model: type, panel_type: str) -> dict[str, Field]:
    if model is dashboard.Panel:
        return {
            "options": Field(PANEL_OPTIONS[panel_type], False),
            "targets": Field(list[prometheus.Dataquery], False),
        }
    if model is dashboard.FieldConfig:
        return {"custom": Field(CUSTOM_FIELD_CONFIG.get(panel_type, type(None)), False)}
    if model is prometheus.Dataquery:
        return {"datasource": Field(dashboard.DataSourceRef, False)}
    return {}


@functools.cache
def fields(model: type) -> dict[str, Field]:
    """Returns the fields of a class by their names in JSON.

    Only `to_json` knows these names, so it is called on an object whose attributes contain their own names. If all attributes are None,
    it only writes the required fields.
    """
    annotations = typing.get_type_hints(model)
    probe: Any = object.__new__(model)
    vars(probe).update(dict.fromkeys(annotations))
    required = probe.to_json()
    vars(probe).update({attribute: attribute for attribute in annotations})
    return {
        name: Field(annotations[attribute], name in required)
        for name, attribute in probe.to_json().items()
    }


def has_json_type(value: Any, annotation: Any) -> bool:
    if annotation is float:
        return type(value) in (int, float)
    return type(value) is (
        dict if is_model(annotation) else typing.get_origin(annotation) or annotation
    )


def is_model(annotation: Any) -> bool:
    return hasattr(annotation, "to_json")
