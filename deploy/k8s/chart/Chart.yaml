apiVersion: v2
name: downpour
description: A Downpour parameter-server cluster, with optional workers and model servers
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.29.0-0"
