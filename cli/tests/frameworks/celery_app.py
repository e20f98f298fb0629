"""Celery, with Redis as broker and as result backend. Results arrive through channels."""
from celery import Celery
from journal import URL, is_delayed, produce, record

app = Celery("jobs", broker=URL, backend=URL)
app.conf.task_acks_late = True


@app.task(name="job")
def job(number):
    record("done", number)
    return number


if __name__ == "__main__":
    results = {}
    produce(lambda number: results.update({number: job.apply_async([number], countdown=1 if is_delayed(number) else None)}))
    for number, result in results.items():
        assert result.get() == number
