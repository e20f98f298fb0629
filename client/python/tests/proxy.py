"""A TCP proxy in front of a server, with which a test observes, changes, delays or drops traffic."""

import contextlib
import socket
import threading
from urllib.parse import urlsplit


class Proxy:
    """`on_request` and `on_response` return the bytes to forward, or None to close the connection. They may block."""

    def __init__(self, target):
        url = urlsplit(target)
        self.target = (url.hostname, url.port)
        self.on_request = self.on_response = lambda data: data
        self.requests = []
        self.connections = 0
        self.flowing = threading.Event()
        self.flowing.set()
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def count(self, start):
        return sum(request.startswith(start) for request in list(self.requests))

    def freeze(self):
        """Accepts connections but forwards nothing, like a stopped process."""
        self.flowing.clear()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                client = self.listener.accept()[0]
                self.connections += 1
                threading.Thread(target=self.serve, args=(client,), daemon=True).start()

    def serve(self, client):
        with client, contextlib.suppress(OSError), socket.create_connection(self.target) as server:
            threading.Thread(target=self.forward, args=(client, server, True), daemon=True).start()
            self.forward(server, client, False)

    def forward(self, source, sink, is_request):
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                if is_request:
                    self.requests.append(data)
                self.flowing.wait()
                data = (self.on_request if is_request else self.on_response)(data)
                if data is None:
                    break
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def close(self):
        self.flowing.set()
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()


def response(status, body, *headers):
    lines = [f"HTTP/1.1 {status} X", f"content-length: {len(body)}", "connection: close", *headers, "", ""]
    return "\r\n".join(lines).encode() + body
