"""Clients of Redis Cluster that only list keys, or only listen to their events. No redirect tells them of a change."""

import time

import redis
from checker_clients import KEY_PREFIX
from zones_clusters import endpoint

LISTED_PREFIX = f"{KEY_PREFIX}listed:"
LISTED_KEYS = frozenset(f"{LISTED_PREFIX}{number}" for number in range(300))
EVENT_PREFIX = f"{KEY_PREFIX}event:"
EVENT_WAIT_S = 3
POLL_S = 0.005


class Listener:
    """Subscribes at each master. Reads the masters again only after it has lost a connection."""

    def __init__(self, addrs: list[str]) -> None:
        self.seeds = [redis.cluster.ClusterNode(*endpoint(it)) for it in addrs]
        self.writer = redis.RedisCluster(startup_nodes=self.seeds)
        self.connections: list[redis.Connection] = []

    def subscribe(self) -> None:
        seeds = [redis.cluster.ClusterNode(it.host, it.port) for it in self.seeds]
        with redis.RedisCluster(startup_nodes=seeds) as cluster:
            masters = cluster.get_primaries()
        for master in masters:
            connection = redis.Connection(host=master.host, port=master.port, protocol=2)
            self.connections.append(connection)
            connection.send_command("PSUBSCRIBE", f"__keyspace@0__:{EVENT_PREFIX}*")
            connection.read_response()

    def hears(self, number: int) -> bool:
        """Writes a key, and returns whether its event arrives. Raises an error if a connection is lost."""
        key = f"{EVENT_PREFIX}{number}"
        try:
            if not self.connections:
                self.subscribe()
            self.writer.set(key, number)
            end_s = time.monotonic() + EVENT_WAIT_S
            while time.monotonic() < end_s:
                for connection in self.connections:
                    while connection.can_read():
                        if connection.read_response()[2].decode().endswith(key):
                            return True
                time.sleep(POLL_S)
        except BaseException:
            self.disconnect()
            raise
        return False

    def disconnect(self) -> None:
        while self.connections:
            self.connections.pop().disconnect()

    def close(self) -> None:
        self.disconnect()
        self.writer.close()
