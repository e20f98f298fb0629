"""Django Channels: `channels_app.py lists|pubsub [work]`. The first layer uses sorted sets and scripts, the second channels."""
import asyncio
import os
import sys
import time

from channels_redis.core import RedisChannelLayer
from channels_redis.pubsub import RedisPubSubChannelLayer
from journal import URL, produce, record

# redis-py's default timeout is as long as the layer's BZPOPMIN.
hosts = [{"address": URL, "socket_timeout": None}]
if sys.argv[1] == "pubsub":
    layer = RedisPubSubChannelLayer(hosts, prefix="pubsub")
else:
    layer = RedisChannelLayer(hosts, capacity=10_000, expiry=600)


async def work():
    channel = await layer.new_channel()
    await layer.group_add("workers", channel)
    while True:
        message = await layer.receive(channel)
        if "number" in message:
            record("done", message["number"])
        else:
            open("joined", "w").close()


if sys.argv[2:] == ["work"]:
    asyncio.run(work())
else:
    run = asyncio.new_event_loop().run_until_complete
    # A group does not keep messages for members that join later.
    while not os.path.exists("joined"):
        run(layer.group_send("workers", {"type": "hello"}))
        time.sleep(0.2)
    produce(lambda number: run(layer.group_send("workers", {"type": "job", "number": number})))
