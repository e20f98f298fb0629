"""django-cacheops with 48 threads. No query may fail, and a thread must read its own updates. The argument is the URL."""

import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor

import django
from django.conf import settings
from django.db import connection, models

THREADS = 48
ROUNDS = 10

folder = tempfile.TemporaryDirectory()
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{folder.name}/db", "OPTIONS": {"timeout": 120}}
settings.configure(
    DATABASES={"default": database},
    INSTALLED_APPS=["cacheops"],
    CACHEOPS_REDIS=sys.argv[1],
    CACHEOPS={"*.*": {"ops": "all", "timeout": 600}},
)
django.setup()


class Post(models.Model):
    author = models.IntegerField()
    topic = models.IntegerField()
    likes = models.IntegerField(default=0)

    class Meta:
        app_label = "cacheops"


with connection.schema_editor() as editor:
    editor.create_model(Post)
for author in range(THREADS):
    Post.objects.create(author=author, topic=author % 3)
start = threading.Barrier(THREADS)


def work(author):
    start.wait()
    for likes in range(ROUNDS):
        post = Post.objects.get(author=author)
        assert post.likes == likes, "an update has invalidated the cached query"
        assert len(Post.objects.filter(topic=author % 3, likes__lt=ROUNDS + 1 + author)) == THREADS // 3
        assert Post.objects.filter(author__lte=author).count() == author + 1
        post.likes += 1
        post.save()
    # An update that bypasses the cache stays invisible, which shows that queries are answered from it.
    assert Post.objects.get(author=author).likes == ROUNDS
    with connection.cursor() as cursor:
        cursor.execute("UPDATE cacheops_post SET likes = 0 WHERE author = %s", [author])
    assert Post.objects.get(author=author).likes == ROUNDS


with ThreadPoolExecutor(THREADS) as threads:
    list(threads.map(work, range(THREADS)))
