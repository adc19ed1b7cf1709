"""Reads the metrics of a node in the format of Prometheus."""

from collections.abc import Mapping

from prometheus_client.parser import text_string_to_metric_families

_SUFFIXES: Mapping[str, tuple[str, ...]] = {
    "counter": ("_total",),
    "histogram": ("_bucket", "_sum", "_count"),
}


def exposed_names(text: str) -> set[str]:
    """The metric names that a query can use, including those that have no samples yet."""
    return {
        family.name + suffix
        for family in text_string_to_metric_families(text)
        for suffix in _SUFFIXES.get(family.type, ("",))
    }


class Reading:
    """The samples of one response."""

    def __init__(self, text: bytes) -> None:
        self.text = text.decode()
        self._samples = [
            sample
            for family in text_string_to_metric_families(self.text)
            for sample in family.samples
        ]

    def __getitem__(self, name: str) -> float:
        """The value of the sample with this name, or the sum if there are several."""
        values = [one.value for one in self._samples if one.name == name]
        assert values, f"there is no sample of {name}"
        return sum(values)

    def of(self, name: str, **labels: str) -> float:
        """The sum of the samples with these labels. They can have other labels too."""
        return sum(
            one.value
            for one in self._samples
            if one.name == name and labels.items() <= one.labels.items()
        )

    def labels(self, name: str, label: str) -> set[str]:
        """All values of the label."""
        return {one.labels[label] for one in self._samples if one.name == name}
