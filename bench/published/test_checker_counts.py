"""Histories with planted faults, which the checker must find."""

import unittest

from checker_counts import Call, Write, check


def faults(*found: list[int], error: str | None = None, timeouts: int = 0, pop_timeouts: int = 0) -> list[str]:
    """Checks three writes. `error` and `timeouts` apply to write 1."""
    writes = [Write(0, Call(0, 1)), Write(1, Call(1, 2, timeouts), error), Write(2, Call(2, 3))]
    return [f"{it.write.number} {it.fault}{', excused' * it.is_excused}" for it in check(writes, found, pop_timeouts)]


class Counts(unittest.TestCase):
    def test_correct_history_has_no_fault(self) -> None:
        self.assertEqual(faults([0, 1, 2]), [])

    def test_missing_write_is_lost_even_after_a_timeout(self) -> None:
        self.assertEqual(faults([0, 2]), ["1 lost"])
        self.assertEqual(faults([0, 2], timeouts=1), ["1 lost"])

    def test_repeated_pipeline_is_doubled_but_in_order(self) -> None:
        self.assertEqual(faults([0, 1, 0, 1, 2]), ["0 doubled", "1 doubled"])

    def test_loss_and_double_do_not_cancel(self) -> None:
        self.assertEqual(faults([0, 0, 2]), ["0 doubled", "1 lost"])

    def test_timeout_excuses_one_copy_of_its_own_write(self) -> None:
        self.assertEqual(faults([0, 1, 1, 2, 2], timeouts=1), ["1 doubled, excused", "2 doubled"])
        self.assertEqual(faults([0, 1, 1, 1, 2], timeouts=1), ["1 doubled"])

    def test_overtaken_writes_are_reordered(self) -> None:
        self.assertEqual(faults([2, 0, 1]), ["0 reordered", "1 reordered"])
        self.assertEqual(faults([2, 0, 1], timeouts=1), ["0 reordered", "1 reordered, excused"])

    def test_split_pipeline_excuses_only_its_order(self) -> None:
        writes = [Write(number, Call(0, 1, is_split=True)) for number in range(3)]
        findings = [(it.fault, it.is_excused) for it in check(writes, [[1, 0, 1]])]
        self.assertEqual(findings, [("reordered", True), ("doubled", False), ("lost", False)])

    def test_failed_write_must_have_no_effect(self) -> None:
        self.assertEqual(faults([0, 2], error="closed"), [])
        self.assertEqual(faults([0, 1, 2], error="closed"), ["1 unanswered"])
        self.assertEqual(faults([0, 1, 2], error="timeout", timeouts=1), ["1 unanswered, excused"])

    def test_jobs_have_an_order_only_within_a_consumer(self) -> None:
        self.assertEqual(faults([2], [1], [0]), [])
        self.assertEqual(faults([2], [1, 0]), ["0 reordered"])

    def test_job_with_two_consumers_is_doubled(self) -> None:
        self.assertEqual(faults([2], [0], [1, 0]), ["0 doubled"])

    def test_timeout_of_a_pop_excuses_one_job(self) -> None:
        self.assertEqual(faults([2]), ["0 lost", "1 lost"])
        self.assertEqual(faults([2], pop_timeouts=1), ["0 lost, excused", "1 lost"])

    def test_effect_without_a_write_is_an_error(self) -> None:
        self.assertRaises(ValueError, faults, [0, 1, 2, 3])


if __name__ == "__main__":
    unittest.main()
