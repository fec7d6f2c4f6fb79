"""Reads a file in Prometheus's text format with Prometheus's own client, and prints each metric's name, type and number of samples."""

import sys

from prometheus_client.parser import text_string_to_metric_families

with open(sys.argv[1], encoding="utf-8") as file:
    for family in text_string_to_metric_families(file.read()):
        assert family.documentation, family.name
        assert family.samples, family.name
        print(family.name, family.type, len(family.samples))
