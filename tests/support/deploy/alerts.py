"""The alert rules of deploy/kubernetes, and the metrics that they use."""

import re

from tests.support.deploy import manifests
from tests.support.deploy.manifests import Object


def rules() -> list[Object]:
    [alerts] = manifests.read("components/monitoring/alerts.yaml")
    return [rule for group in alerts["spec"]["groups"] for rule in group["rules"]]


def metrics() -> set[str]:
    """The names of all metrics of a node that the rules use."""
    words = {name for rule in rules() for name in re.findall(r"\bkvorum_\w+", rule["expr"])}
    return words - {"kvorum_namespace"}  # a label
