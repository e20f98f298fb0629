"""The calls that list, create and drop keyspaces."""

from collections.abc import Sequence

from shkv._cluster import Cluster, Message
from shkv._keyspace import json_request
from shkv._rows import Data, Duration, Json, escaped, to_bytes, to_ms
from shkv._steps import Call


def keyspaces(cluster: Cluster) -> Call[list[str]]:
    message = Message("GET", "/v1/keyspaces")
    return json_request(cluster, message, lambda result: sorted(each["name"] for each in result["keyspaces"])).send()


def layout_of(
    *, shards: int | None, split: Sequence[Data] | None, partition_by: Data | None, replicas: int | None
) -> Json:
    """Returns the options that are given, as fields of the request."""
    if isinstance(split, str | bytes):
        raise TypeError("split is a list of keys, not one key")
    fields: Json = {
        "shards": shards,
        "split": None if split is None else [_text(key) for key in split],
        "partition_by": None if partition_by is None else _text(partition_by),
        "replicas": replicas,
    }
    return {field: value for field, value in fields.items() if value is not None}


def create_keyspace(cluster: Cluster, name: str, layout: Json, history: Duration | None) -> Call[None]:
    body = {"name": _text(name), **layout, **({} if history is None else {"history_ms": to_ms(history)})}
    message = Message("POST", "/v1/keyspaces", body, needs_key=True, is_slow=True)
    yield from json_request(cluster, message, lambda result: result["name"]).send()


def drop_keyspace(cluster: Cluster, name: str) -> Call[None]:
    message = Message("DELETE", f"/v1/keyspaces/{escaped(name)}", needs_key=True, is_slow=True)
    yield from json_request(cluster, message, lambda result: result["dropped"]).send()


def _text(data: Data) -> str:
    return to_bytes(data).decode()
