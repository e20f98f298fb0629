"""A child process uses the clients of its parent."""


def test_children_get_the_responses_to_their_own_requests(run_program, shkv_client):
    run_program("""
        import multiprocessing
        def work(number):
            barrier.wait()
            for turn in range(50):
                db.put(f"owner/{number}", f"{number} {turn}")
                assert db.get(f"owner/{number}").text == f"{number} {turn}"
                assert asyncio.run(adb.get(f"owner/{number}")).text == f"{number} {turn}"
            return db.add("done")
        db.get("warm"), asyncio.run(adb.get("warm"))
        fork = multiprocessing.get_context("fork")
        barrier = fork.Barrier(4)
        with fork.Pool(4) as pool:
            assert sorted(pool.map(work, range(4), chunksize=1)) == [1, 2, 3, 4]
        assert db.get("done").text == "4"
    """)
    assert [row.text for row in shkv_client.scan(prefix="owner/")] == [f"{number} 49" for number in range(4)]


def test_child_leaves_the_connection_of_its_parent_open(run_program, proxy):
    run_program("""
        shkv._pool.IDLE_S_MAX = 3600
        db.put("a", "1")
        if os.fork() == 0:
            db.get("a"), db.close(), sys.exit()
        assert os.wait()[1] == 0 and db.get("a").text == "1"
    """)
    assert proxy.connections == 2


def test_child_neither_holds_nor_releases_a_lock(run_program):
    run_program("""
        with db.lock("a", ttl=300) as lock:
            if (child := os.fork()) == 0:
                assert lock.lost
                db.transact(lambda txn: (txn.require(lock), txn.put("guarded", "1")))
            else:
                assert os.wait()[1] == 0 and db.get("lock/a") and not lock.lost
        assert child == 0 or (db.get("guarded") and not db.get("lock/a"))
    """)


def test_child_neither_renews_nor_releases_an_asyncio_lock(run_program):
    run_program("""
        async def main():
            async with adb.lock("a", ttl=300) as lock:
                if (child := os.fork()) == 0:
                    later = shkv._clock.now() + 200
                    shkv._lease.now = lambda: later
                    assert not shkv._steps.run(lock._hold.renew_if_due())
                else:
                    assert os.wait()[1] == 0
                    assert (await adb.get("lock/a")).version == lock.fencing_token
            if child == 0:
                os._exit(0)  # a child cannot continue the event loop of its parent
        asyncio.run(main())
    """)


def test_both_processes_continue_a_watch(run_program):
    run_program("""
        events = db.watch(key="n", initial=True)
        assert next(events).op == "ready"
        if child := os.fork():
            [db.add("n") for _ in range(20)]
        assert [int(next(events).value) for _ in range(20)] == list(range(1, 21))
        assert child == 0 or os.wait()[1] == 0
    """)


def test_child_keeps_the_snapshot_of_its_parent(run_program):
    run_program("""
        db.put_many({f"{number:04}": "" for number in range(2500)})
        rows = db.scan()
        next(rows)
        if os.fork() == 0:
            assert len(list(rows)) == 2499
            db.close(), sys.exit()
        assert os.wait()[1] == 0 and len(list(rows)) == 2499
    """)


def test_child_gets_the_permits_that_threads_of_its_parent_hold(run_program):
    run_program("""
        gate = db._keyspace.cluster.pool.gates().calls
        held = [gate.for_threads.take(0) for _ in range(shkv._pool.CALLS_IN_FLIGHT_MAX)]
        if os.fork() == 0:
            sys.exit(db.add("n") != 1)
        assert os.wait()[1] == 0
    """)
