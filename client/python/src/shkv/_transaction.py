"""An optimistic transaction: records what it reads, buffers its writes, and commits both in one request."""

import re

from shkv._conditions import row_condition
from shkv._errors import Refused
from shkv._keyspace import Bounds, Keyspace, put_op
from shkv._lease import Lease
from shkv._rows import Data, Duration, Json, Row, b64, field, to_bytes
from shkv._scan import check_limit
from shkv._steps import Call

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

    def _check_running(self) -> None:
        if self._is_over:
            raise RuntimeError("the function of this transaction has returned; use the transaction only inside it")

    def _key_to_write(self, key: Data) -> bytes:
        self._check_running()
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
        self._check_running()
        if lock._keyspace.name != self._keyspace.name:
            raise ValueError(f"the lock {lock.name!r} belongs to another keyspace")
        if lock not in self._leases:  # the server refuses a key that is named twice
            self._leases.append(lock)

    def _with_own_write(self, key: bytes, row: Row | None) -> Row | None:
        write = self._writes.get(key)
        if write is None:
            return row
        value = _sum(row.value if row else None, write["by"]) if write["op"] == "add" else field(write, "value")
        return None if value is None else Row(key, value, 0)

    def _get(self, data: Data) -> Call[Row | None]:
        self._check_running()
        key = to_bytes(data)
        is_overwritten = key in self._writes and self._writes[key]["op"] != "add"
        if not is_overwritten and key not in self._reads:
            row = yield from self._keyspace.get(key)
            self._check_running()  # another task or thread may have started this read
            self._reads.setdefault(key, row)  # of concurrent reads, all must return the row that is checked
        return self._with_own_write(key, self._reads.get(key))

    def _scan(self, bounds: Bounds, limit: int | None) -> Call[list[Row]]:
        self._check_running()
        check_limit(limit)
        if limit == 0:
            return []
        # Rows that this transaction deletes do not count towards the limit.
        deleted = sum(write["op"] == "delete" and _contains(bounds, key) for key, write in self._writes.items())
        wanted = RANGE_ROWS_MAX + 1 if limit is None else limit + deleted
        rows: dict[bytes, Row] = {}
        parameters: Bounds = {**bounds, "check": "true"}
        while len(rows) < wanted:
            parameters["limit"] = str(min(wanted - len(rows), RANGE_ROWS_MAX))
            page = yield from self._keyspace.list_page(parameters)
            self._check_running()
            self._range_checks.append({"op": "check", "range": page.range})
            rows.update((row.key, row) for row in page.rows)
            if len(rows) > RANGE_ROWS_MAX:
                raise Refused(f"a transaction can read at most {RANGE_ROWS_MAX} rows of ranges", "batch_limits")
            if page.cursor is None:
                break
            parameters["cursor"] = page.cursor
        keys = sorted(rows.keys() | {key for key in self._writes if _contains(bounds, key)})
        return [row for key in keys if (row := self._with_own_write(key, rows.get(key)))][:limit]

    def _ops(self, writes: dict[bytes, Json]) -> list[Json]:
        """Returns the operations that apply `writes` if nothing that was read has changed."""
        ops = dict(writes)
        for key, row in self._reads.items():
            ops[key] = writes.get(key, {"op": "check", "key_b64": b64(key)}) | row_condition(row)
        return [*self._range_checks, *ops.values()]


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
