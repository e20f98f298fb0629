"""Runs the function of a transaction until it commits, and at most once for an idempotency key.

The key of the HTTP API cannot do the latter: a repeated function reads other rows, so it sends another request. With a
key, a transaction therefore also creates a row with its result, which a repetition returns.
"""

import ast
import inspect
import math
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

from shkv._calls import backoff, check_key
from shkv._clock import now
from shkv._errors import ConditionFailed, Refused, Unavailable, UnknownOutcome
from shkv._keyspace import Keyspace, put_op
from shkv._rows import Data, Json, to_bytes
from shkv._steps import Call, Sleep
from shkv._transaction import TransactionState

State = TypeVar("State", bound=TransactionState)

RESULT_PREFIX = "idempotency/"
RESULT_TTL_S = 30 * 60
COMMIT_KEY_PREFIX = "shkv-commit-"


@dataclass(frozen=True, slots=True)
class Commit:
    keyspace: str
    ops: list[Json]
    request_key: str
    result: object


class CommitKey(str):
    """The key in the `UnknownOutcome` of a transaction without a key. It has the commit, which is sent again."""

    commit: Commit

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        return str, (str(self),)


@dataclass(slots=True)
class Invoke:
    """The step that runs the function. Returns its exception, because StopIteration cannot pass a generator."""

    function: Callable[[Any], Any]
    txn: TransactionState

    def block(self) -> tuple[Any, Exception | None]:
        try:
            result = self.function(self.txn)
        except Exception as error:
            return None, error
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError("the function has returned a coroutine, whose body has not run; use AsyncClient")
        return result, None

    async def wait(self) -> tuple[Any, Exception | None]:
        try:
            return await self.function(self.txn), None
        except Exception as error:
            return None, error


class Transact:
    """One call of `transact`. Its result, or the exception of the function, is returned by `outcome`."""

    def __init__(self, keyspace: Keyspace, key: str | None, prefix: Data) -> None:
        self._keyspace = keyspace
        self._key = key
        self._result_row: bytes | None = None
        if key is not None and not isinstance(key, CommitKey):
            if check_key(key).startswith(COMMIT_KEY_PREFIX):
                raise ValueError(f"{key!r} is a copy of the key of an exception; only the object itself can be used")
            self._result_row = to_bytes(prefix) + key.encode()
        self._conflicts = 0
        self._deadline = math.inf
        self._result: Any = None
        self._error: Exception | None = None

    def outcome(self) -> Any:
        if self._error is not None:
            raise self._error
        return self._result

    def run(self, begin: Callable[[], State], function: Callable[[State], object]) -> Call[None]:
        if isinstance(self._key, CommitKey):
            commit = self._key.commit
            if commit.keyspace != self._keyspace.name:
                raise ValueError(f"the idempotency key belongs to a transaction on the keyspace {commit.keyspace!r}")
            self._result = commit.result
            if (yield from self._send(commit.ops, request_key=commit.request_key)):
                return
        while not (yield from self._attempt(begin(), function)):
            yield Sleep(backoff(self._conflicts - 1))

    def _attempt(self, txn: State, function: Callable[[State], object]) -> Call[bool]:
        """Returns whether the outcome is final."""
        if self._result_row and (stored := (yield from txn._get(self._result_row))):
            self._result = _decoded(stored.key, stored.value)
            return True
        try:
            self._result, self._error = yield Invoke(function, txn)
        finally:
            txn._is_over = True
        if self._error is not None:
            # Inconsistent reads may have caused the exception. Then the function runs again.
            if isinstance(self._error, Unavailable) or (yield from self._has_current_reads(txn)) or self._is_late():
                return True
            self._error = None
            return False
        if self._result_row:
            txn._writes[self._result_row] = put_op(self._result_row, _encoded(self._result), RESULT_TTL_S)
        ops = [*(lease.check_op() for lease in txn._leases), *txn._ops(txn._writes)]
        if not ops or (yield from self._send(ops, needs_key=bool(txn._writes))):
            return True
        for lease in txn._leases:
            yield from lease.verify()
        if self._is_late():
            raise ConditionFailed(f"other writes have conflicted with {self._conflicts} attempts")
        return False

    def _is_late(self) -> bool:
        """Counts a conflict, and returns whether conflicts have lasted for the whole timeout."""
        self._conflicts += 1
        self._deadline = min(self._deadline, self._keyspace.cluster.deadline())
        return now() >= self._deadline

    def _has_current_reads(self, txn: TransactionState) -> Call[bool]:
        if ops := txn._ops({}):
            try:
                yield from self._keyspace.txn(ops, needs_key=False).send()
            except ConditionFailed:
                return False
        return True

    def _send(self, ops: list[Json], *, needs_key: bool = True, request_key: str | None = None) -> Call[bool]:
        """Returns whether the transaction is committed."""
        if isinstance(self._key, CommitKey):
            request_key = request_key or uuid.uuid4().hex
            self._key.commit = Commit(self._keyspace.name, ops, request_key, self._result)
        try:
            yield from self._keyspace.txn(ops, needs_key=needs_key, request_key=request_key).send()
        except ConditionFailed:
            return False
        except UnknownOutcome as unknown:
            if self._key is None and unknown.idempotency_key is not None:
                self._key = CommitKey(COMMIT_KEY_PREFIX + uuid.uuid4().hex)
                self._key.commit = Commit(self._keyspace.name, ops, unknown.idempotency_key, self._result)
            unknown.idempotency_key = self._key
            raise
        return True


def _encoded(result: object) -> str:
    text = repr(result)
    try:
        if ast.literal_eval(text) == result:
            return text
    except (ValueError, SyntaxError):
        pass
    raise TypeError(
        f"with an idempotency key the result is stored, but it is {text[:100]}; "
        "return None, numbers, str or bytes, or tuples, lists, sets or dicts of them"
    )


def _decoded(key: bytes, value: bytes) -> object:
    try:
        return ast.literal_eval(value.decode())
    except (ValueError, SyntaxError, TypeError):
        raise Refused(f"the row {key!r} is not the result of a transaction", "idempotency_key_reused") from None
