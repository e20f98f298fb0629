"""The conditions of writes."""

import enum

from shkv._rows import Data, Json, Row, b64, to_bytes


class Unset(enum.Enum):
    """The default of an argument for which None is a mistake, or has a meaning."""

    UNSET = enum.auto()

    def __repr__(self) -> str:
        return "UNSET"


UNSET = Unset.UNSET


def row_condition(row: Row | None) -> Json:
    """Returns the condition that a row is as it was read, as fields of an operation."""
    return {"if_absent": True} if row is None else {"if_version": row.version}


def condition_of(
    key: Data,
    *,
    if_absent: bool = False,
    if_version: int | Unset,
    if_value: Data | Unset,
    if_row: Row | Unset | None,
) -> Json:
    """Returns the condition in the arguments of a public method, as fields of an operation."""
    for name, condition in ("if_absent", if_absent), ("if_version", if_version), ("if_value", if_value):
        if condition is None:
            raise TypeError(f"{name} is None; pass if_row=row, where None means a missing row, or omit the argument")
    conditions: list[Json] = []
    if if_version is not UNSET:
        # No row has version 0, so that means a missing row.
        conditions.append({"if_absent": True} if if_version == 0 else {"if_version": if_version})
    if if_value is not UNSET:
        conditions.append({"if_value_b64": b64(if_value)})
    if if_row is not UNSET:
        _check_row(key, if_row)
        conditions.append(row_condition(if_row))
    if if_absent + len(conditions) > 1:
        raise ValueError("at most one of if_absent, if_version, if_value and if_row can be given")
    if if_absent:
        return {"if_absent": True}
    return conditions[0] if conditions else {}


def _check_row(key: Data, row: Row | None) -> None:
    if row is None:
        return
    if not isinstance(row, Row):
        raise TypeError(f"if_row is a Row or None, not {type(row).__name__}")
    if row.key != to_bytes(key):
        raise ValueError(f"if_row has the key {row.key!r}; expected the row of {key!r}")


def headers_of(condition: Json) -> dict[str, str]:
    if "if_absent" in condition:
        return {"if-none-match": "*"}
    return {"if-match": f'"{condition["if_version"]}"'} if condition else {}
