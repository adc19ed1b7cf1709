"""Three tasks: one with a lock, one with retries, and one that runs every day."""

from datetime import timedelta

from django.conf import settings
from django.contrib.auth.models import User
from django.core.mail import send_mail
from django.tasks import task  # before Django 6: from django_tasks import task
from django.utils import timezone

from kvorum.integrations.django import get_store
from kvorum.integrations.django.tasks import task_options
from kvorum.patterns.sync import Lock


@task(priority=10)
def write_invoice(cups: int) -> int:
    if cups < 1:
        raise ValueError("the order is empty")
    with Lock(get_store(), "invoices"):  # one worker at a time
        number = len(list(settings.BASE_DIR.glob("invoice-*.txt"))) + 1
        (settings.BASE_DIR / f"invoice-{number}.txt").write_text(f"{cups} cups of tea")
    remind.using(run_after=timezone.now() + timedelta(days=14)).enqueue(number)
    return number


@task(queue_name="mails")
@task_options(max_attempts=5, backoff=60, time_limit=30)  # the mail server may be down
def remind(number: int) -> None:
    send_mail("Reminder", f"Please pay invoice {number}.", None, ["ann@example.org"])


@task
def report() -> str:
    return f"{User.objects.count()} users"
