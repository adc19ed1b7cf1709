"""Tests of the tasks, each with an empty store in memory."""

from unittest import mock

from django.contrib.auth.models import User
from django.test import TestCase

from kvorum.integrations.django.tasks.testing import run_due_tasks, temporary_store
from mysite.tasks import remind, report


class TaskTests(TestCase):
    def setUp(self) -> None:
        self.enterContext(temporary_store())

    def test_the_report_counts_the_users(self) -> None:
        User.objects.create(username="ann")
        with self.captureOnCommitCallbacks(execute=True):  # for enqueue_on_commit
            report.enqueue()
        [result] = run_due_tasks()
        self.assertEqual(result.return_value, "1 users")

    def test_a_reminder_is_retried(self) -> None:
        with self.captureOnCommitCallbacks(execute=True):
            remind.enqueue(1)
        with mock.patch("mysite.tasks.send_mail", side_effect=ConnectionError):
            [result] = run_due_tasks()
        self.assertEqual((result.status, result.attempts), ("READY", 1))
