"""An optimistic transaction: records what it reads, buffers its writes, and commits both in one request."""

import re
import time

from shkv._calls import Call, backoff
from shkv._errors import ConditionFailed, Refused
from shkv._keyspace import Bounds, Keyspace, condition_of, put_op
from shkv._lease import Lease
from shkv._rows import Data, Duration, Json, Row, b64, field, row_of, to_bytes

RANGE_ROWS_MAX = 10_000
COUNTER_VALUES = range(-(2**63), 2**63)


class TransactionState:
    """One attempt at a transaction. Its writes need no I/O, so both clients inherit them."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._reads: dict[bytes, Row | None] = {}
        self._range_checks: list[Json] = []
        self._writes: dict[bytes, Json] = {}
        self._leases: list[Lease] = []
        self._is_over = False

    def _key_to_write(self, key: Data) -> bytes:
        if self._is_over:
            raise RuntimeError("the function of this transaction has returned, so the write would be lost")
        return to_bytes(key)

    def put(self, key: Data, value: Data, *, ttl: Duration | None = None) -> None:
        """Writes a row when the transaction commits."""
        self._writes[self._key_to_write(key)] = put_op(key, value, ttl)

    def delete(self, key: Data) -> None:
        """Deletes a row when the transaction commits."""
        self._writes[self._key_to_write(key)] = {"op": "delete", "key_b64": b64(key)}

    def add(self, key: Data, by: int = 1) -> None:
        """Adds to a counter when the transaction commits. Does not read it, so concurrent additions do not conflict."""
        if not isinstance(by, int):
            raise TypeError(f"expected an integer to add, not {by!r}")
        write = self._writes.setdefault(self._key_to_write(key), {"op": "add", "key_b64": b64(key), "by": 0})
        if write["op"] == "add":
            write["by"] += by
        else:
            write.update(op="put", value_b64=b64(_sum(field(write, "value"), by)))

    def require(self, lock: Lease) -> None:
        """Commits only while this lock of the same keyspace is held. Otherwise `transact` raises `LockLost`."""
        if lock._keyspace.name != self._keyspace.name:
            raise ValueError(f"the lock {lock.name!r} belongs to another keyspace")
        self._leases.append(lock)

    def _with_own_write(self, key: bytes, row: Row | None) -> Row | None:
        write = self._writes.get(key)
        if write is None:
            return row
        value = _sum(row.value if row else None, write["by"]) if write["op"] == "add" else field(write, "value")
        return None if value is None else Row(key, value, 0)

    def _get(self, data: Data) -> Call[Row | None]:
        key = to_bytes(data)
        is_overwritten = key in self._writes and self._writes[key]["op"] != "add"
        if not is_overwritten and key not in self._reads:
            self._reads[key] = yield from self._keyspace.get(key)
        return self._with_own_write(key, self._reads.get(key))

    def _scan(self, bounds: Bounds) -> Call[list[Row]]:
        rows: dict[bytes, Row] = {}
        parameters: Bounds = {**bounds, "check": "true", "limit": str(RANGE_ROWS_MAX)}
        while True:
            page = yield from self._keyspace.list_page(parameters)
            self._range_checks.append({"op": "check", "range": page["range"]})
            rows.update((row.key, row) for row in map(row_of, page["rows"]))
            if len(rows) > RANGE_ROWS_MAX:
                raise Refused(f"a transaction can read at most {RANGE_ROWS_MAX} rows of ranges", "batch_limits")
            if page["cursor"] is None:
                break
            parameters["cursor"] = page["cursor"]
        keys = sorted(rows.keys() | {key for key in self._writes if _contains(bounds, key)})
        return [row for key in keys if (row := self._with_own_write(key, rows.get(key)))]

    def _send(self, writes: dict[bytes, Json]) -> Call[None]:
        ops = dict(writes)
        for key, row in self._reads.items():
            op = writes.get(key, {"op": "check", "key_b64": b64(key)})
            ops[key] = op | condition_of(False, row.version if row else 0, None)
        checks = self._range_checks + [lease.check_op() for lease in self._leases]
        if ops or checks:
            yield from self._keyspace.txn([*checks, *ops.values()], needs_key=bool(writes))

    def _commit(self, attempt: int, deadline: float) -> Call[bool]:
        """Returns whether the transaction is committed. After a conflict, waits until it should run again."""
        self._is_over = True
        try:
            yield from self._send(self._writes)
        except ConditionFailed as conflict:
            for lease in self._leases:
                yield from lease.verify()
            if time.monotonic() >= deadline:
                raise ConditionFailed(f"other writes have conflicted with {attempt} attempts") from conflict
            yield backoff(attempt - 1)
            return False
        return True

    def _has_stale_reads(self, deadline: float) -> Call[bool]:
        """Returns whether the function should run again after an exception, which inconsistent reads may cause."""
        try:
            self._leases.clear()
            yield from self._send({})
        except ConditionFailed:
            return time.monotonic() < deadline
        return False


def _sum(value: bytes | None, by: int) -> bytes:
    """Adds by the rules of the server."""
    value = b"0" if value is None else value
    if not re.fullmatch(rb"0|-?[1-9][0-9]{0,18}", value) or int(value) not in COUNTER_VALUES:
        raise Refused("the value is not a 64-bit integer", "conflict")
    if int(value) + by not in COUNTER_VALUES:
        raise Refused("the sum does not fit in 64 bits", "conflict")
    return str(int(value) + by).encode()


def _contains(bounds: Bounds, key: bytes) -> bool:
    prefix, start, end = (to_bytes(bounds[name] or b"") for name in ("prefix", "start", "end"))
    return key.startswith(prefix) and key >= start and (not end or key < end)
