apiVersion: v2
name: kvorum
description: A replicated, strongly consistent key-value store
type: application
version: 0.15.0
appVersion: 0.15.0
# For the sleep action of preStop.
kubeVersion: ">=1.30.0-0"
