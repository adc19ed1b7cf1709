"""Jobs that are done once, even if workers and nodes fail.

Modules:

    queue.py           `Queue`
    job.py             a job as the program sees it
    attempt.py         the block in which a job runs, and its outcome
    results.py         commits the transaction of `Job.finish`
    failures.py        why an attempt has failed; exceptions that decide about the next one
    full_store.py      lets jobs wait until a full store has space
    consumer.py        `Consumer`, whose jobs the program ends later
    intake.py          takes jobs from several queues, up to a limit, also during an outage
    worker/            the worker of `Queue.run`
    reports.py         what a queue reports about its jobs
    statistics.py      counts jobs and groups
    listing.py         finds the queues of a store, and the jobs in a state
    group_listing.py   reads the jobs of one group
    dead_jobs.py       retries and deletes dead jobs
    purging.py         deletes the waiting jobs
    debouncing.py      replaces the job that has a key
    damage.py          turns records that are written wrongly into dead jobs
    layout.py          the keys in the store, and the order of the jobs
    records.py         writes and deletes a job
    scheduled_jobs.py  adds, replaces and ends scheduled jobs
    schedules.py       when a scheduled job runs
    running_job.py     whether the caller of `put` is a running job
    search.py          how a worker finds the jobs that it can take
    idle_workers.py    which of the idle workers takes a new job
    groups.py          which job of a group comes next
    successors.py      lets a worker that finishes a job admit the next one of its group
    delays.py          when a waiting worker expects delayed jobs
    job_lease.py       which worker has a job
    taken_job.py       what becomes of a job that a worker has taken
"""

from kvorum.patterns.queue.consumer import Consumer, HeldJob
from kvorum.patterns.queue.failures import FinalError, Postpone, RetryLater
from kvorum.patterns.queue.job import Job, Outcome
from kvorum.patterns.queue.listing import queue_names
from kvorum.patterns.queue.queue import Queue
from kvorum.patterns.queue.reports import (
    DeadJob,
    GroupStatistics,
    JobInfo,
    JobPage,
    JobState,
    QueueStatistics,
    RetriedJobs,
)
from kvorum.patterns.queue.worker.handler import BlockingJob

__all__ = [
    "BlockingJob",
    "Consumer",
    "DeadJob",
    "FinalError",
    "GroupStatistics",
    "HeldJob",
    "Job",
    "JobInfo",
    "JobPage",
    "JobState",
    "Outcome",
    "Postpone",
    "Queue",
    "QueueStatistics",
    "RetriedJobs",
    "RetryLater",
    "queue_names",
]
