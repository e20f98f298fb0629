"""A file system on a block device whose reads take a fixed time, like a cloud volume. Needs root.

It is ext4 on a loop device, whose file is served over FUSE by this module in a process of its own. The page cache and
read-ahead work as on any disk, and any number of reads wait concurrently. Writes and syncs are not delayed.
"""

import errno
import mmap
import os
import select
import shutil
import stat
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

from servers import run

PAGE_BYTES = 4096
# Larger reads are split, as by Amazon's volumes.
REQUEST_BYTES_MAX = 256 << 10
READ_AHEAD_BYTES = 128 << 10
IN_FLIGHT_MAX = 1024
# The content of the file through which the server gets its delay, in seconds.
DELAY = struct.Struct("d")

# From linux/fuse.h, version 7.31.
GETATTR, OPEN, READ, WRITE, STATFS, RELEASE, FSYNC, FLUSH, INIT = 3, 14, 15, 16, 17, 18, 20, 25, 26
WITHOUT_REPLY = (2, 36, 42)
ASYNC_READ, BIG_WRITES, ASYNC_DIO, MAX_PAGES = 1, 1 << 5, 1 << 15, 1 << 22
REQUEST = struct.Struct("=IIQ24x")  # length, operation, id
TRANSFER = struct.Struct("=8xQI20x")  # offset, length
REPLY = struct.Struct("=IiQ")  # length, error, id


class ImageServer:
    """Serves one file, which is the root of its mount."""

    def __init__(self, fuse: int, image: int, delay: mmap.mmap) -> None:
        self.fuse = fuse
        self.image = image
        self.delay = delay
        # Due time, id, offset and length.
        self.reads: deque[tuple[float, int, int, int]] = deque()
        self.threads = ThreadPoolExecutor(32)
        flags = ASYNC_READ | BIG_WRITES | ASYNC_DIO | MAX_PAGES
        limits = (IN_FLIGHT_MAX, IN_FLIGHT_MAX, REQUEST_BYTES_MAX, 1, REQUEST_BYTES_MAX // PAGE_BYTES)
        self.fixed_replies = {
            INIT: struct.pack("=4I2H2IH34x", 7, 31, 0, flags, *limits),
            GETATTR: struct.pack("=Q8x2Q44x2I20x", 1 << 30, 1, os.fstat(image).st_size, stat.S_IFREG | 0o600, 1),
            OPEN: bytes(16),
            STATFS: bytes(80),
            **dict.fromkeys((RELEASE, FSYNC, FLUSH), b""),
        }

    def reply(self, request: int, body: bytes | memoryview, error: int = 0) -> None:
        os.writev(self.fuse, [REPLY.pack(REPLY.size + len(body), -error, request), body])

    def handle(self, message: memoryview) -> None:
        _, operation, request = REQUEST.unpack_from(message)
        if operation == READ:
            offset, length = TRANSFER.unpack_from(message, REQUEST.size)
            self.reads.append((time.monotonic() + DELAY.unpack(self.delay)[0], request, offset, length))
        elif operation == WRITE:
            offset, _ = TRANSFER.unpack_from(message, REQUEST.size)
            written = os.pwrite(self.image, message[REQUEST.size + TRANSFER.size :], offset)
            self.reply(request, struct.pack("=I4x", written))
        elif operation in self.fixed_replies:
            self.reply(request, self.fixed_replies[operation])
        elif operation not in WITHOUT_REPLY:
            self.reply(request, b"", errno.ENOSYS)

    def finish_read(self, request: int, offset: int, buffer: memoryview) -> None:
        try:
            is_cached = os.preadv(self.image, [buffer], offset, os.RWF_NOWAIT) == len(buffer)
        except OSError:
            is_cached = False
        if is_cached:
            self.reply(request, buffer)
        else:  # the real disk must not delay the other reads
            self.threads.submit(lambda: self.reply(request, os.pread(self.image, len(buffer), offset)))

    def serve(self) -> None:
        """Returns when the file is unmounted."""
        buffer = memoryview(bytearray(REQUEST_BYTES_MAX + PAGE_BYTES))
        os.posix_fadvise(self.image, 0, 0, os.POSIX_FADV_RANDOM)
        while True:
            wait_s = self.reads[0][0] - time.monotonic() if self.reads else None
            if wait_s is not None and wait_s <= 0:
                _, request, offset, length = self.reads.popleft()
                self.finish_read(request, offset, buffer[:length])
            elif wait_s is None or select.select([self.fuse], [], [], wait_s)[0]:
                try:
                    self.handle(buffer[: os.readv(self.fuse, [buffer])])
                except OSError as error:
                    if error.errno == errno.ENODEV:
                        return
                    raise


class SlowDisk:
    def __init__(self, device: Path, folder: Path, delay_file: Path) -> None:
        self.device = device
        self.folder = folder
        self.delay_file = delay_file

    def delay_reads(self, ms: float) -> None:
        with self.delay_file.open("r+b") as file:
            file.write(DELAY.pack(ms / 1000))

    def mount(self) -> None:
        run("mount", "-o", "noatime,noinit_itable", self.device, self.folder)

    def unmount(self) -> None:
        """Also drops the files from the page cache."""
        run("umount", self.folder)

    def reads(self) -> int:
        return int(Path("/sys/block", self.device.name, "stat").read_text().split()[0])

    def read_ms(self, in_flight: int) -> float:
        """Measures the median time of a read."""

        def read(page: int) -> float:
            with mmap.mmap(-1, PAGE_BYTES) as aligned:
                began = time.monotonic()
                os.preadv(device, [aligned], 2 * page * PAGE_BYTES)
                return 1000 * (time.monotonic() - began)

        device = os.open(self.device, os.O_RDONLY | os.O_DIRECT)
        try:
            with ThreadPoolExecutor(in_flight) as threads:
                return statistics.median(threads.map(read, [*range(50)] * 6))
        finally:
            os.close(device)


@contextmanager
def slow_disk(size_bytes: int) -> Iterator[SlowDisk]:
    """Yields a mounted disk, at first without a delay. Its image is a sparse temporary file."""
    with ExitStack() as undo:
        folder = Path(tempfile.mkdtemp(prefix="shkv-bench-disk-"))
        undo.callback(shutil.rmtree, folder)
        image = folder / "image"
        image.touch()
        os.truncate(image, size_bytes)
        run("mkfs.ext4", "-q", "-b", PAGE_BYTES, "-T", "largefile", "-E", "lazy_journal_init", image)

        delay_file = folder / "delay"
        delay_file.write_bytes(DELAY.pack(0))
        served = folder / "served"
        served.touch()
        with Path("/dev/fuse").open("r+b", buffering=0) as file:
            fuse = file.fileno()
            options = f"fd={fuse},rootmode={stat.S_IFREG:o},user_id=0,group_id=0"
            mount = ["mount", "--internal-only", "-t", "fuse", "-o", options, "shkv-bench", str(served)]
            subprocess.run(mount, pass_fds=[fuse], check=True)
            undo.callback(run, "umount", "--lazy", served)
            # In a session of its own, because the file system still needs it after Ctrl-C.
            server = [sys.executable, "-B", __file__, str(fuse), str(image), str(delay_file)]
            subprocess.Popen(server, pass_fds=[fuse], start_new_session=True)

        device = Path(run("losetup", "--find", "--show", "--direct-io=on", served).strip())
        undo.callback(run, "losetup", "--detach", device)
        settings = Path("/sys/block", device.name)
        if (settings / "loop/dio").read_text().strip() != "1":
            raise RuntimeError(f"{device} has no direct I/O, so it would cache its reads")
        for name, size in (("max_sectors_kb", REQUEST_BYTES_MAX), ("read_ahead_kb", READ_AHEAD_BYTES)):
            setting = settings / "queue" / name
            undo.callback(setting.write_text, setting.read_text())
            setting.write_text(str(size >> 10))

        disk = SlowDisk(device, folder / "files", delay_file)
        disk.folder.mkdir()
        disk.mount()
        undo.callback(disk.unmount)
        yield disk


if __name__ == "__main__":
    os.nice(-20)  # a disk does not get slower when the processors are busy
    ImageServer(
        int(sys.argv[1]), os.open(sys.argv[2], os.O_RDWR), mmap.mmap(os.open(sys.argv[3], os.O_RDWR), 0)
    ).serve()
