"""The application of test_web_servers.py, for WSGI and ASGI. It uses its clients while it is imported."""

import asyncio
import os

import shkv

db = shkv.Client(os.environ["SHOP_URL"], keyspace=os.environ["SHOP_KEYSPACE"], timeout=60)
async_db = shkv.AsyncClient(os.environ["SHOP_URL"], keyspace=os.environ["SHOP_KEYSPACE"], timeout=60)
db.add("imports")


def wsgi(environ, start_response):
    user = environ["PATH_INFO"][1:]
    with db.lock("till"):
        sold = db.get("sold")
        db.put("sold", str(int(sold.text) + 1))
    body = b"%d %s" % (os.getpid(), db.get(f"user/{user}").value)
    start_response("200 OK", [])
    return [body]


async def asgi(scope, receive, send):
    user = scope["path"][1:]
    async with async_db.lock("till"):
        sold = await async_db.get("sold")
        await async_db.put("sold", str(int(sold.text) + 1))
    rows = await asyncio.gather(*(async_db.get(f"user/{user}") for _ in range(3)))
    (value,) = {row.value for row in rows}
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": b"%d %s" % (os.getpid(), value)})
