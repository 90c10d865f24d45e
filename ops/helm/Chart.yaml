apiVersion: v2
name: raftreg
description: An image catalogue for OpenStack. A release has the registry, the gateways of one zone, or both.
type: application
# Both are the version in pyproject.toml.
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.27.0-0"
