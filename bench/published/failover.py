"""Kills or freezes the leader while one client writes through another member, and reads all acknowledged writes."""

import base64
import signal
import time

from figures import FROZEN, KILLED, Record
from servers import MEMBERS, Etcd, Shkv, call_etcd

BEFORE_S = 0.5
AFTER_S = 2.5
RECOVERED_WITHIN_S = 30
# The client gives up an attempt after this time, because etcd drops a write that it has forwarded to a dead leader.
ATTEMPT_S = 0.1
PAUSE_S = 0.01
# A frozen process neither answers nor closes its connections, like a machine without power.
SIGNALS = {KILLED: signal.SIGKILL, FROZEN: signal.SIGSTOP}


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def kill_leader(cluster: Shkv | Etcd, fault: str, number: int) -> Record:
    """Returns when writes were acknowledged, in seconds since the kill, and how many of them were lost."""
    leader = cluster.leader()
    addr = cluster.addrs[(leader + 1) % len(MEMBERS)]
    acknowledged: dict[str, float] = {}
    killed_at = time.monotonic() + BEFORE_S
    last_at = 0.0
    is_running = True
    while last_at < killed_at + AFTER_S:
        if is_running and time.monotonic() >= killed_at:
            killed_at = time.monotonic()
            cluster.processes[leader].send_signal(SIGNALS[fault])
            is_running = False
        if time.monotonic() > killed_at + RECOVERED_WITHIN_S:
            raise RuntimeError("no write was acknowledged after the kill")
        key = encoded(f"failover/{fault}/{number}/{len(acknowledged)}")
        try:
            call_etcd(addr, "kv/put", {"key": key, "value": key}, ATTEMPT_S)
            acknowledged[key] = last_at = time.monotonic()
        except OSError:
            pass  # the write is repeated
        time.sleep(PAUSE_S)

    found = call_etcd(addr, "kv/range", {"key": encoded("failover/"), "range_end": encoded("failover0")})
    lost = acknowledged.keys() - {row["key"] for row in found.get("kvs", [])}
    cluster.kill(leader)
    cluster.start(leader)
    cluster.wait_until(cluster.is_ready)
    return {"acknowledged_s": [round(at - killed_at, 3) for at in acknowledged.values()], "lost": len(lost)}
